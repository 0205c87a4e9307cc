//! Authentication with passwords (SCRAM, RFC 5802) and signed tokens.
//!
//! - `credential`: stored credentials. `cache`: recently verified passwords.
//! - `exchange`, `prover`: the server and client sides of SCRAM. `token`: JWT validation.
//!
//! **Invariants.** Neither a response nor its timing reveals whether a user exists. Passwords are
//! never stored or displayed.
#![forbid(unsafe_code)]

mod cache;
mod credential;
mod exchange;
mod prover;
mod token;

pub use cache::PasswordCache;
pub use credential::{Credential, ITERATIONS, ITERATIONS_MAX, Mechanism};
pub use exchange::{Challenge, ClientFirst, ScramError};
pub use prover::ScramClient;
pub use token::{BadToken, Bearer, Expected, LEEWAY_S, TokenKeys, claimed_expiry_s};
