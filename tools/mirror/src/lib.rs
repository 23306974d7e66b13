//! Copies topics from any Kafka-protocol cluster to Sakia at the same offsets. See docs/design/mirror.md.
//!
//! The crate implements `sakia mirror` on the blocking client. It stores nothing: all state is in the two clusters.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `run` | [`Mirror`]: the threads of `sakia mirror run`, and the division of the partitions among them |
//! | `topics`, `acls`, `offsets` | Copy topics with their configs, ACLs, and committed offsets |
//! | `share_groups` | Presents the start offsets of share groups as committed offsets, and counts what they repeat |
//! | `position` | Finds where a copy ends, and whether its source still has the same log |
//! | `copier` | Fetches batches from the source, and appends them to the target |
//! | `orphans` | Ends the transactions whose markers the source may have removed before they were copied |
//! | `progress` | What the copiers share with the other threads |
//! | `target` | The mirrored topics of the target, their [`status`], and the requests that only Sakia has |
//! | `check` | Lists what will not arrive, or will behave differently |
//! | `promote` | Ends the mirroring of topics |
//! | `retention` | Keeps the records of topics that are promoted without their source |
//! | `fence`, `late_writes` | Keep producers from writing to the source, and notice those that still do |
//! | `selection` | Which topics, partitions and groups are copied |

mod acls;
mod check;
mod copier;
mod fence;
mod late_writes;
mod offsets;
mod orphans;
mod position;
mod progress;
mod promote;
mod retention;
mod run;
mod selection;
mod share_groups;
mod target;
mod topics;

use std::time::Duration;

use sakia_client::{Bootstrap, ClientError, ClusterClient};

pub use check::{Finding, Risk, check};
pub use fence::unfence;
pub use late_writes::{LateWrites, late_writes};
pub use offsets::CopiedGroups;
pub use promote::{Promotion, Readiness};
pub use run::{Mirror, MirrorConfig, MirrorScope, MirrorSummary};
pub use selection::{NamePattern, Share, TopicSelection};
pub use share_groups::RepeatedRecords;
pub use target::status;
pub use topics::TopicOptions;

use crate::position::CopyError;

/// The suffix makes Sakia name the true leaders instead of relays, which do not accept mirrored batches.
const CLIENT_ID: &str = "sakia-mirror-admin";

/// How long a promotion repeats a request while leaders or coordinators change.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// A request to the target has failed.
    #[error(transparent)]
    Target(#[from] ClientError),
    #[error("{0}")]
    Failed(String),
}

impl From<CopyError> for MirrorError {
    fn from(error: CopyError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Clients of the two clusters.
struct Clusters {
    source: ClusterClient,
    target: ClusterClient,
}

impl Clusters {
    fn connect(source: &Bootstrap, target: &Bootstrap, retry_timeout: Duration) -> Result<Self, MirrorError> {
        let target = target::connect_checked(target, retry_timeout)?;
        let source = connect_to_source(source, retry_timeout).map_err(|error| CopyError::at_source(&error))?;
        Ok(Self { source, target })
    }
}

fn connect_to_source(source: &Bootstrap, retry_timeout: Duration) -> Result<ClusterClient, ClientError> {
    let connector = source.connector.with_default_client_id(CLIENT_ID).quiet();
    ClusterClient::connect(&Bootstrap { addresses: source.addresses.clone(), connector }, retry_timeout)
}

fn connect_to_target(target: &Bootstrap, retry_timeout: Duration) -> Result<ClusterClient, ClientError> {
    let connector = target.connector.with_client_id(CLIENT_ID).quiet();
    ClusterClient::connect(&Bootstrap { addresses: target.addresses.clone(), connector }, retry_timeout)
}
