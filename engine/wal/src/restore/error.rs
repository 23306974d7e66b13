//! The reasons why a restore fails.

use std::io;
use std::path::PathBuf;

use sakia_metadata::store_claim::StoreId;
use sakia_network::node_security::NodeSecurityError;
use sakia_protocol::binary::DecodeError;
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::label::LabelError;

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "{} contains {name}; a restore needs empty directories. If its data is not needed, stop the node and move \
         the contents away",
        path.display()
    )]
    NotEmpty { path: PathBuf, name: String },
    #[error("failed to access {}: {source}", path.display())]
    Disk { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Security(#[from] NodeSecurityError),
    #[error("found no backup under {prefix}; check that the URLs are those of the brokers, including their prefixes")]
    NoBackup { prefix: String },
    #[error("no backup matches the options and the config's cluster.id. The buckets hold these:\n{}", .0.join("\n"))]
    NoMatch(Vec<String>),
    #[error("the buckets hold backups of several clusters. Select one with these options:\n{}", .0.join("\n"))]
    Ambiguous(Vec<String>),
    #[error("none of the metadata backups under {prefix} can be read: {reason}")]
    Unreadable { prefix: String, reason: String },
    #[error("the cluster had {expected} WAL buckets, but {given} were given; use its value of remote.wal.storage.url")]
    BucketCount { expected: usize, given: usize },
    #[error(
        "the records of topic {topic} are in tiered storage, but no URL was given for it; use the value of \
         remote.log.storage.url"
    )]
    TieredStorageMissing { topic: String },
    #[error(
        "--tiered-url does not name the lost cluster's tiered storage, for which the brokers used {claimed_url}. \
         Correct the URL. If that store is lost, give up its records with `sakia store claim NEW_URL {marker}`, and \
         use the new URL"
    )]
    ForeignTieredStorage { marker: String, claimed_url: String },
    #[error(
        "a running cluster owns {0}; stop all its nodes before a restore. To rehearse a restore, use a copy of the \
         buckets; see docs/operations/restore.md"
    )]
    ClusterRunning(StoreId),
    #[error(transparent)]
    Label(#[from] LabelError),
    #[error(
        "a broker of cluster {cluster_id} is running at {address}; stop all nodes before a restore. If the URLs are \
         those of copies of its buckets, add --rehearsal"
    )]
    BrokerRunning { address: String, cluster_id: String },
    #[error("a broker has written {0} during the restore; stop all nodes and run the restore again")]
    StreamActive(ObjectKey),
    #[error("the backup has no brokers to assign topic {topic} to; name them with --brokers")]
    NoBrokers { topic: String },
    #[error(
        "an earlier run has prepared this restore with a different --brokers option ({planned}), and all controllers \
         need the same metadata. Repeat that option, or delete {key} from the bucket and restore every controller again"
    )]
    OtherBrokers { planned: String, key: ObjectKey },
    #[error("failed to decode {key}: {error}. Delete it from the bucket and restore every controller again")]
    CorruptPlan { key: ObjectKey, error: DecodeError },
    #[error("failed to decode {key}: {error}. A later release has written it; use that release")]
    LaterRelease { key: ObjectKey, error: DecodeError },
    #[error("a request for {key} failed: {error}")]
    Store { key: String, error: StoreError },
}

impl RestoreError {
    /// Returns a function that attaches a key or key prefix to the error of a request.
    pub(super) fn store(key: impl ToString) -> impl FnOnce(StoreError) -> Self {
        move |error| Self::Store { key: key.to_string(), error }
    }
}
