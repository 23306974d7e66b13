//! Limits of the control plane.
//!
//! A command that would exceed a metadata limit is rejected when it is applied. These limits, and the configurable
//! ones in [`ClusterLimit`], therefore bound the size of every broker's image.

use std::ops::Range;
use std::time::Duration;

use sakia_io::sleep;
use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metrics::Registry;

/// How often a node reports the use of each [`ClusterLimit`].
const USAGE_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum time that a broker's metadata stream request may wait for new events.
pub const STREAM_WAIT_MAX: Duration = Duration::from_secs(30);

/// The maximum number of partitions that one request creates explicitly, as in Kafka.
pub const NEW_PARTITIONS_MAX: usize = 10_000;
/// The maximum number of topics, partitions or other entries that one admin request lists. Kafka changes at most 10,000
/// per request, and an election in all partitions lists none.
pub const ADMIN_ENTRIES_MAX: usize = 200_000;
/// The maximum number of replicas of a partition. Clusters use up to about five.
pub const REPLICAS_MAX: usize = 32;
/// The maximum number of configuration overrides per resource. No resource has that many keys.
pub const CONFIG_ENTRIES_MAX: usize = 500;
/// The maximum size in bytes of a configuration key or value, host name or rack. The protocol allows no longer
/// strings.
pub const TEXT_BYTES_MAX: usize = 32 * 1024;
/// The maximum number of listeners, log directories or features in a registration. Servers have fewer drives.
pub const REGISTRATION_ITEMS_MAX: usize = 64;
/// The maximum size in bytes of one name in an ACL, a SCRAM credential or a quota entity. Distinguished names have a
/// few hundred bytes.
pub const SECURITY_NAME_BYTES_MAX: usize = 4_096;
/// The maximum size in bytes of the salt of a SCRAM credential. Clients use about 32 bytes.
pub const SCRAM_SALT_BYTES_MAX: usize = 256;
/// The maximum number of ACLs, credentials or quotas that one request changes. Kafka has the same limit.
pub const SECURITY_CHANGES_MAX: usize = 10_000;
/// The maximum total size of the names in those changes, which keeps their command below [`PROPOSAL_BYTES_MAX`]. It
/// allows 800 bytes for each change of the largest request.
pub const SECURITY_CHANGE_BYTES_MAX: usize = 8 << 20;
/// The number of producer IDs in a block, as in Kafka.
pub const PRODUCER_ID_BLOCK: i64 = 1_000;

/// The number of leader epochs and producer ID blocks that a new incarnation skips.
///
/// They may have been issued after the copy from which the metadata log was restored. About 32,000 incarnations fit
/// into the 31 bits of a leader epoch.
pub const LOST_EPOCHS_MAX: i32 = 1 << 16;

/// The maximum number of events cached for brokers. A broker that is further behind fetches the full image.
pub const RECENT_EVENTS_MAX: usize = 10_000;
pub const RETAINED_SNAPSHOTS: usize = 2;
/// The default number of log entries between snapshots.
pub const ENTRIES_PER_SNAPSHOT: u64 = 20_000;
/// The default number of entries retained below a snapshot, so that a slightly lagging voter needs no snapshot.
pub const RETAINED_ENTRIES: u64 = 5_000;
/// The maximum size of a metadata log record. A larger record indicates a bug or corruption.
pub const LOG_RECORD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum size of an encoded proposal. The rest of a log record is reserved for the header of the entry. A
/// proposal can hold a value of the maximum size for each config override of a resource.
pub const PROPOSAL_BYTES_MAX: usize = LOG_RECORD_BYTES_MAX - 1024;
/// The size at which a metadata log write stops accepting jobs. Remaining jobs go into the next write.
pub const LOG_WRITE_BYTES_SOFT_MAX: usize = 4 * 1024 * 1024;
/// The maximum number of jobs that the log writer dequeues at once.
pub const LOG_JOBS_PER_WRITE_MAX: usize = 256;
/// The capacity of the log writer's queue. Raft waits while the queue is full.
pub const LOG_JOBS_WAITING_MAX: usize = 1_024;

pub const CONCURRENT_FENCES_MAX: usize = 64;
/// The maximum number of admin changes that are in the log but not yet applied. Further ones wait outside the log, so
/// that a change of an ISR or of a broker's state never queues behind more than these.
pub const CONCURRENT_ADMIN_CHANGES_MAX: usize = 8;

/// The size at which an `AppendEntries` message stops accepting entries.
pub const PEER_ENTRIES_BYTES_SOFT_MAX: usize = 1 << 20;
/// The maximum number of snapshot bytes in one message.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// The maximum size of a message between controllers, which allows one entry beyond the soft limit plus framing.
pub const PEER_MESSAGE_BYTES_MAX: usize = PEER_ENTRIES_BYTES_SOFT_MAX + LOG_RECORD_BYTES_MAX + (1 << 20);
/// The timeout for a request to another controller, after which the connection is considered broken. A quorum that is
/// slower has failed, and the sender retries.
pub const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Each full multiple of this size adds a second to the timeout of a request. A large entry or a snapshot would
/// otherwise be sent over a slow link again and again.
pub const PEER_BYTES_PER_SECOND_MIN: usize = 128 << 10;
/// The default range of the Raft election timeout. Its end is also the duration of the leader's lease. It allows round
/// trips of 200 ms between voters, which covers distant regions. With a slower majority, the leader is not continuously
/// active.
pub const ELECTION_TIMEOUT: Range<Duration> = Duration::from_millis(300)..Duration::from_millis(600);
/// The minimum interval between warnings about the same peer.
pub const PEER_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a stopping controller waits for its Raft leadership transfer to complete.
pub const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a controller checks again whether it may stand for election.
pub const CANDIDACY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of voters and observers. Further controllers cannot join. A quorum has three or five voters, and
/// unreachable observers are removed.
pub const QUORUM_MEMBERS_MAX: usize = 32;
/// How long after its last message a controller counts as reachable.
pub const MEMBER_LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an observer may be unreachable before it is removed. It is added again when it returns.
pub const OBSERVER_EXPIRATION: Duration = Duration::from_secs(30);
/// The number of committed entries that an observer may be missing when it becomes a voter.
pub const CAUGHT_UP_LAG_MAX: i64 = 100;
/// How often the active controller checks whether the membership needs a change.
pub const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The delay between two checks of whether a requested change of the voters has become possible.
pub const VOTER_CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often a controller announces itself while it needs something from the leader.
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
pub const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a new controller looks for the leader before it logs a warning.
pub const LEADER_SEARCH_WARNING_DELAY: Duration = Duration::from_secs(5);

const _: () = assert!(SNAPSHOT_CHUNK_BYTES < PEER_MESSAGE_BYTES_MAX);
const _: () = assert!(NEW_PARTITIONS_MAX <= ADMIN_ENTRIES_MAX);
const _: () = assert!(CONCURRENT_FENCES_MAX < LOG_JOBS_PER_WRITE_MAX);

/// Reports the use of every [`ClusterLimit`] for as long as it runs. `measure` returns the use and the value of one.
pub async fn run_usage_loop(registry: Registry, measure: impl Fn(ClusterLimit) -> (usize, usize)) {
    loop {
        sleep(USAGE_INTERVAL).await;
        for limit in ClusterLimit::ALL {
            let (used, max) = measure(limit);
            registry.limits().gauge(limit.key()).record(used, max);
        }
    }
}
