//! The replication protocol as state machines: what is committed, what each replica is sent, and what it appends.
//!
//! Nothing here performs I/O or reads a clock. Callers pass the time as a duration since broker start. The rules cited
//! as R1 to R36 are defined in `docs/design/replication.md`.
//!
//! # Leader
//! - [`fetch_session`] expands an incremental replica fetch.
//! - [`fetch_plan`] validates the fetch and chooses between object references and direct replication. It consults
//!   [`wal_index`] for uploaded slices, [`upload`] for pending uploads, and [`read_ahead`] for lagging followers.
//! - [`fill_plan`] plans the responses to a new replica instead, which copies the log from the buckets.
//! - [`catch_up`] judges whether a lagging follower or a new replica gains on the leader.
//! - [`leader`] tracks each follower's [`progress`] and maintains the ISR and the high watermark.
//! - [`leadership_transfer`] moves leadership, and [`object_ack`] changes the ack mode.
//!
//! # Follower
//! - [`follower`] orders the fetched data for appending.
//! - [`truncation`] finds where the log diverges from the leader's.
//! - [`get_retry`] and [`breaker`] decide when to fall back to direct replication.
//!
//! # Consumers
//! - [`follower_fetching`] redirects consumers to followers in their rack.
//! - [`read_replicas`] redirects them to brokers that copy a partition without being assigned to it.

pub mod breaker;
pub mod catch_up;
mod compact_slices;
pub mod fetch_plan;
pub mod fetch_session;
pub mod fill_plan;
pub mod follower;
pub mod follower_fetching;
pub mod get_retry;
pub mod leader;
pub mod leadership_transfer;
pub mod limits;
pub mod object_ack;
pub mod progress;
pub mod read_ahead;
pub mod read_replicas;
pub mod truncation;
pub mod upload;
pub mod wal_index;

#[cfg(test)]
mod tests;

pub use breaker::{Admission, CircuitBreaker};
pub use fetch_plan::{
    CheckedFetch, FallbackReason, FetchPlan, LeaderLog, ReplicaFetch, ReplicaFetchError, ResponseBudget,
};
pub use fill_plan::{FillStart, ReplicaFill};
pub use follower::{FetchedSlice, FollowerState, OfferResult};
pub use get_retry::{GetFailure, GetRetry};
pub use leader::{AcksAllStatus, IsrProposal, LeaderInit, LeaderState, ProposalKind};
pub use leadership_transfer::LeadershipTransfer;
pub use object_ack::{AckRule, AckSwitch, UploadTarget, UploadTargetStatus};
pub use progress::{DeliveryMode, FetchOutcome, FollowerProgress, SessionClock};
pub use read_ahead::ReadAhead;
pub use upload::UploadProgress;
pub use wal_index::{IndexedSlice, WalIndex};
