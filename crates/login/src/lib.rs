//! Authentication with passwords (SCRAM, RFC 5802) and signed tokens.
//!
//! - `credential`: stored credentials. `cache`: recently verified passwords.
//! - `exchange`, `prover`: the server and client sides of SCRAM. `token`: JWT validation.
//!
//! **Invariants.** Neither a response nor its timing reveals whether a user exists. Passwords are
//! never stored or displayed.
#![forbid(unsafe_code)]

mod credential;
mod exchange;
mod proven;
mod prover;
mod token;

pub use credential::{Credential, ITERATIONS, ITERATIONS_MAX, Mechanism};
pub use exchange::{Challenge, First, Refused};
pub use proven::Proven;
pub use prover::Prover;
pub use token::{BadToken, Bearer, Expected, LEEWAY_S, TokenKeys};
