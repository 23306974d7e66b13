//! The configuration, results and errors of a controller node.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use sakia_metadata::event::Event;
use sakia_metadata::feature::FORMAT_LEVELS;
use sakia_metadata::image::FeatureRange;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, ControllerEpoch, MetadataIndex, Uuid};

use crate::error::CommandError;
use crate::limits::{ELECTION_TIMEOUT, ENTRIES_PER_SNAPSHOT, RETAINED_ENTRIES};
use crate::quorum::member::Endpoint;
use crate::store::OpenLogError;

/// The future of a call into Raft.
///
/// Boxing keeps openraft's generic code in this crate. An `async fn` would be compiled again in every crate that awaits
/// it.
pub type RaftFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The last condition for founding a quorum, which is polled only when all others hold. Its error shows that the
/// cluster exists already.
pub type FoundingCheck = RaftFuture<'static, Result<(), Box<dyn std::error::Error>>>;

#[derive(Clone, Debug)]
pub struct ControllerConfig {
    /// This node's `node.id`.
    pub node_id: BrokerId,
    /// The voters with which an empty log is initialized, if they include this node and no cluster exists yet. Their
    /// endpoints are also used where the log has none.
    pub initial_voters: BTreeMap<BrokerId, Endpoint>,
    /// Further controllers to ask for the leader (`controller.quorum.bootstrap.servers`).
    pub bootstrap_servers: Vec<Endpoint>,
    /// The address at which other nodes reach this one.
    pub endpoint: Endpoint,
    /// The `directory.id` in this node's `meta.properties`.
    pub directory_id: Uuid,
    /// Whether this node asks to become a voter (`controller.quorum.auto.join.enable`).
    pub auto_join: bool,
    /// Whether `controller.quorum.voters` lists this node. After losing its disk, it then asks for its vote back.
    pub is_static_voter: bool,
    /// The levels of `sakia.version` that this node supports.
    pub format_levels: FeatureRange,
    /// Whether this node may found a quorum (`controller.quorum.founding.enable`).
    pub founding_enabled: bool,
    /// How long a node with an empty log waits for a message from an existing cluster before it founds one.
    pub founding_delay: Duration,
    /// The directory for the metadata log, its snapshots and a lock file (`metadata.log.dir`).
    pub dir: PathBuf,
    /// The ID for a new cluster, or `None` to generate one. An existing cluster keeps its ID.
    pub cluster_id: Option<String>,
    /// The range from which a follower picks its random election timeout (`controller.quorum.election.timeout.ms`).
    pub election_timeout: Range<Duration>,
    /// The interval between the Raft leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// The time without a heartbeat after which a broker is fenced (`broker.session.timeout.ms`).
    pub session_timeout: Duration,
    /// How long `propose` waits before it reports an unknown outcome. A quorum that is slower has failed, and the
    /// caller retries.
    pub propose_timeout: Duration,
    /// The disk space that is preallocated for each log segment.
    pub segment_bytes: usize,
    pub entries_per_snapshot: u64,
    /// The number of entries retained below a snapshot, so that a slightly lagging voter needs no snapshot.
    pub retained_entries: u64,
}

impl ControllerConfig {
    /// Returns the configuration for a single-voter quorum.
    ///
    /// The defaults are an election timeout of 300 to 600 ms, a 100 ms heartbeat interval, a 9 s session timeout, a 5 s
    /// proposal timeout and 8 MiB segments.
    pub fn new(node_id: BrokerId, dir: PathBuf) -> Self {
        let endpoint = Endpoint { listener: "CONTROLLER".to_owned(), host: "localhost".to_owned(), port: 9093 };
        Self {
            node_id,
            initial_voters: BTreeMap::from([(node_id, endpoint.clone())]),
            bootstrap_servers: Vec::new(),
            endpoint,
            directory_id: Uuid::ZERO,
            auto_join: false,
            is_static_voter: true,
            format_levels: FORMAT_LEVELS,
            founding_enabled: true,
            founding_delay: Duration::ZERO,
            dir,
            cluster_id: None,
            election_timeout: ELECTION_TIMEOUT,
            heartbeat_interval: Duration::from_millis(100),
            session_timeout: Duration::from_secs(9),
            propose_timeout: Duration::from_secs(5),
            segment_bytes: 8 * 1024 * 1024,
            entries_per_snapshot: ENTRIES_PER_SNAPSHOT,
            retained_entries: RETAINED_ENTRIES,
        }
    }
}

/// The reason why a controller failed to start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("metadata log directory {dir} is in use by another process")]
    InUse { dir: PathBuf },
    #[error("failed to access metadata log directory {dir}: {source}")]
    Disk { dir: PathBuf, source: io::Error },
    #[error(transparent)]
    Log(#[from] OpenLogError),
    /// No readable snapshot covers the entries that were purged from the log.
    #[error("no readable snapshot covers the metadata log up to purged entry {purged}")]
    SnapshotMissing { purged: u64 },
    /// The configured voters have changed after the log was initialized, but before the quorum first formed.
    #[error(
        "controller.quorum.voters lists nodes {configured:?}, but the metadata log in {dir} was created with \
             voters {log:?}; restore that list, and use `sakia cluster quorum add` once the cluster runs"
    )]
    Voters { dir: PathBuf, configured: Vec<u64>, log: Vec<u64> },
    /// The Raft configuration is invalid, or Raft failed to start.
    #[error("failed to start the controller: {reason}")]
    Raft { reason: String },
}

/// One node's view of the Raft leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<BrokerId>,
    pub term: u64,
    /// The controller epoch, if this node is the active controller.
    pub active: Option<ControllerEpoch>,
}

/// The result of a command that was committed and accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The command's index in the metadata log.
    pub index: MetadataIndex,
    pub events: Vec<Event>,
    /// The rejected items of a batch command, each with its index in the batch.
    pub rejected: Vec<(usize, CommandError)>,
}

/// Statistics for the committed commands that this node proposed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct CommitStats {
    pub count: u64,
    /// The total time from proposing the commands to applying them on this node.
    pub total_latency: Duration,
}

/// The reason why a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the active controller, so the command was not proposed.
    #[error("this node is not the active controller")]
    NotActive { leader: Option<BrokerId> },
    /// The command may or may not be applied, now or later. The caller can check the image or retry an idempotent
    /// command.
    #[error("the outcome of the command is unknown")]
    Unknown,
    /// The command is invalid, and has changed nothing.
    #[error(transparent)]
    Rejected(#[from] CommandError),
    /// The metadata log has failed, and the process must exit.
    #[error("the controller has stopped")]
    Stopped,
}

impl ProposeError {
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::NotActive { .. } | Self::Stopped => ErrorCode::NotController,
            Self::Unknown => ErrorCode::RequestTimedOut,
            Self::Rejected(error) => error.code(),
        }
    }
}
