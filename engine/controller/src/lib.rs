//! The controller quorum, which replicates the cluster metadata through a Raft log.
//!
//! The decision logic performs no I/O. The active controller proposes a `command`, and `apply` validates it in log
//! order and turns it into events that update the metadata image on controllers and brokers. `election` chooses
//! partition leaders, `placement` assigns replicas, and `sessions` and `broker_health` track broker liveness.
//!
//! `controller` runs a node. It connects openraft to the on-disk log (`store`), to `snapshot` and `state_machine`, to
//! the shard's executor (`runtime`) and to the other voters (`network`). `migration` reads the logs of early builds, and
//! `version_check` rejects those of later releases.
//!
//! Controllers communicate through the `peers` transport. `quorum` validates their messages and changes the voters, and
//! `snapshot_transfer` splits snapshots into chunks.
//!
//! `server` is the controller process with its request handlers. `change_log` logs the changes that operators look for.
//!
//! Only this crate depends on openraft, and its public API exposes no openraft type.

pub mod apply;
mod broker_health;
mod change_log;
pub mod command;
mod controller;
mod election;
pub mod error;
pub mod limits;
mod migration;
mod network;
mod node_types;
pub mod peers;
pub mod placement;
mod quorum;
mod raft_types;
mod recent;
pub mod restored_image;
mod runtime;
pub mod server;
pub mod sessions;
mod snapshot;
mod snapshot_transfer;
mod state_machine;
mod store;
mod version_check;
mod watch;

pub use apply::{Decision, decide};
pub use command::{Command, Proposal};
pub use controller::Controller;
pub use error::CommandError;
pub use node_types::{
    CommitStats, Committed, ControllerConfig, FoundingCheck, Leadership, OpenError, ProposeError, RaftFuture,
};
pub use peers::{PeerDecodeError, PeerError, PeerMessage, PeerResponseFuture, Peers};
pub use quorum::changes::VoterChangeError;
pub use quorum::member::Endpoint;
pub use quorum::voting::ControllerState;
pub use sessions::{Heartbeat, HeartbeatOutcome, TargetState};
pub use state_machine::ElectionStats;
pub use store::{OpenLogError, ReplayError};
pub use version_check::{UnsupportedMetadata, check_versions};
