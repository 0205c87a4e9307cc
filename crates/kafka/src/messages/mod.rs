//! Message schemas: one module per API, with Kafka's names. Brackets after a field give its
//! versions: `[]` all, `[3]` 3 and later, `[0 to 2]` a range, `[tag 1 from 12]` a tagged field.
#![allow(missing_docs, reason = "the fields are Kafka's")]

mod acls;
mod cluster;
mod groups;
mod placement;
mod records;
mod shares;
mod topics;
mod transactions;

pub use acls::*;
pub use cluster::*;
pub use groups::*;
pub use placement::*;
pub use records::*;
pub use shares::*;
pub use topics::*;
pub use transactions::*;
