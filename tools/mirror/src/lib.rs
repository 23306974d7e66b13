//! Copies topics from any Kafka-protocol cluster to Sakia at the same offsets. See docs/design/mirror.md.
//!
//! The crate implements `sakia mirror` on the blocking client. It stores nothing: all state is in the two clusters.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `run` | [`Mirror`]: the threads of `sakia mirror run`, and the division of the partitions among them |
//! | `topics`, `acls`, `offsets` | Copy topics with their configs, ACLs, and committed offsets |
//! | `position` | Finds where a copy ends, and whether its source still has the same log |
//! | `copier` | Fetches batches from the source, and appends them to the target |
//! | `orphans` | Ends the transactions whose markers the source may have removed before they were copied |
//! | `progress` | What the copiers share with the other threads |
//! | `target` | The mirrored topics of the target, their [`status`], and the requests that only Sakia has |
//! | `promote` | Ends the mirroring of topics |
//! | `selection` | Which topics, partitions and groups are copied |

mod acls;
mod copier;
mod offsets;
mod orphans;
mod position;
mod progress;
mod promote;
mod run;
mod selection;
mod target;
mod topics;

use std::time::Duration;

use sakia_client::{Bootstrap, ClientError, ClusterClient};

pub use offsets::CopiedGroups;
pub use promote::{Promotion, Readiness};
pub use run::{Mirror, MirrorConfig, MirrorSummary};
pub use selection::{NamePattern, Share, TopicSelection};
pub use target::status;
pub use topics::TopicOptions;

/// The suffix makes Sakia name the true leaders instead of relays, which do not accept mirrored batches.
const CLIENT_ID: &str = "sakia-mirror-admin";

#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// A request to the target has failed.
    #[error(transparent)]
    Target(#[from] ClientError),
    #[error("{0}")]
    Failed(String),
}

impl From<position::CopyError> for MirrorError {
    fn from(error: position::CopyError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Clients of the two clusters.
struct Clusters {
    source: ClusterClient,
    target: ClusterClient,
}

fn connect_to_source(source: &Bootstrap, retry_timeout: Duration) -> Result<ClusterClient, ClientError> {
    let connector = source.connector.with_default_client_id(CLIENT_ID).quiet();
    ClusterClient::connect(&Bootstrap { addresses: source.addresses.clone(), connector }, retry_timeout)
}

fn connect_to_target(target: &Bootstrap, retry_timeout: Duration) -> Result<ClusterClient, ClientError> {
    let connector = target.connector.with_client_id(CLIENT_ID).quiet();
    ClusterClient::connect(&Bootstrap { addresses: target.addresses.clone(), connector }, retry_timeout)
}
