//! The transaction coordinator (KIP-98), for both versions of the transaction protocol (KIP-890).
//!
//! A [`TransactionCoordinator`] owns the transactional IDs of one partition of `__transaction_state`.
//! `docs/design/transactions.md` has the state diagram and the error codes.
//!
//! - `metadata` has the state of one ID and decides on its next state.
//! - `entry` applies one transition of an ID at a time, and starts those that no request causes.
//! - `coordinator` routes requests, append results and timers to the entries.
//! - `records` is the format of the log, and `admin` describes and lists transactions.
//!
//! Invariants:
//! - Every record has the whole state of its ID, so the last record in the log decides.
//! - A state takes effect only when its record is committed. A failed append changes nothing in memory. If its record
//!   is in the log nevertheless, either a later record supersedes it or the next coordinator continues from it. Both
//!   are safe, because no response or marker has depended on it.
//! - A committed `Prepare` record is followed only by the matching `Complete` record, so a transaction has one outcome.
//!   This requires that the runtime replays only committed records.

mod admin;
mod coordinator;
mod entry;
mod metadata;
mod records;
mod request;

#[cfg(test)]
mod tests;

pub use admin::{IdPattern, ListFilter};
pub use coordinator::TransactionCoordinator;
pub use metadata::{TransactionMetadata, TransactionPartitions, TransactionState};
pub use records::TransactionRecord;
pub use request::{TransactionCoordinatorConfig, TransactionRequest, TransactionResponse, WriteMarkers};

pub type Effects = crate::Effects<TransactionCoordinator>;
