//! The coordinators of groups, share-partitions and transactions, as state machines.
//!
//! A request goes to the shard that leads its key's partition of an internal topic ([`partition`]). There, the broker's
//! coordinator runtime passes it to that partition's [`StateMachine`]. Each call returns [`Effects`]: responses to
//! send, and records to append. A response that depends on records is produced only after they are committed.
//!
//! The leaders of partitions hand out records to share groups with [`share::leader`], which needs no I/O either.
//!
//! The [`StateBudget`] in `memory` bounds the state of all coordinators of a broker.
//!
//! This code performs no I/O. The caller supplies the time and random IDs with each call.

pub mod group;
mod memory;
pub mod partition;
mod pattern;
pub mod share;
pub mod state_machine;
pub mod transaction;

pub use memory::StateBudget;
pub use partition::partition_for;
pub use state_machine::{
    Append, AppendKind, AppendNumber, Clock, CoordinatorRecord, Effects, RecordError, StateMachine, Step, Ticket,
};
