//! The replication protocol as state machines: what is committed, what each replica is sent, and what it appends.
//!
//! Nothing here performs I/O or reads a clock. Callers pass the time as a duration since broker start. The rules cited
//! as R1 to R26 are defined in `docs/design/invariants.md`.
//!
//! # Leader
//! - [`fetch_session`] expands an incremental replica fetch.
//! - [`fetch_plan`] validates the fetch and chooses between object references and direct replication. It consults
//!   [`wal_index`] for uploaded slices, [`upload`] for pending uploads, and [`read_ahead`] for lagging followers.
//! - [`leader`] tracks each follower's [`progress`] and maintains the ISR and the high watermark.
//! - [`leadership_transfer`] moves leadership, and [`ack_switch`] changes the ack mode.
//!
//! # Follower
//! - [`follower`] orders the fetched data for appending.
//! - [`truncation`] finds where the log diverges from the leader's.
//! - [`get_retry`] and [`breaker`] decide when to fall back to direct replication.
//!
//! # Consumers
//! - [`follower_fetching`] redirects consumers to followers in their rack.
//! - [`read_replicas`] redirects them to brokers that copy a partition without being assigned to it.

pub mod ack_switch;
pub mod breaker;
pub mod copies;
pub mod fetch_plan;
pub mod fetch_table;
pub mod follower;
pub mod get_trouble;
pub mod hand_over;
pub mod leader;
pub mod limits;
mod old_slices;
pub mod progress;
pub mod read_ahead;
pub mod read_replica;
pub mod truncation;
pub mod upload;
pub mod wal_index;

#[cfg(test)]
mod tests;

pub use ack_switch::{AckRule, AckSwitch, Goal, Progressed};
pub use breaker::{Admission, Breaker};
pub use fetch_plan::{BytesReason, CheckedFetch, FetchRefusal, LeaderLog, Plan, ReplicaFetch, ReplyBudget};
pub use follower::{FetchedSlice, FollowerState, Offer};
pub use get_trouble::{GetFailure, GetTrouble, GetVerdict};
pub use hand_over::HandOver;
pub use leader::{AcksAll, IsrProposal, LeaderState, Leadership, Proposed};
pub use progress::{FetchVerdict, HandedBy, Progress};
pub use read_ahead::ReadAhead;
pub use upload::UploadProgress;
pub use wal_index::{IndexedSlice, WalIndex};
