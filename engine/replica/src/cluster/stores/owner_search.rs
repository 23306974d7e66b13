//! Keeps nodes that have lost their disks from starting a second cluster on the object stores of the first.
//!
//! Nothing on an empty disk tells a loss from a first start, but every cluster leaves an ownership marker in each of
//! its stores. See docs/design/quorum.md.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_io::sync::join::join_all;
use sakia_io::{sleep, timeout};
use sakia_protocol::ids::Uuid;
use sakia_remote::StoreError;
use sakia_remote::key::normalize_prefix;
use sakia_remote::owner::{OWNERS_DIR, markers_prefix, parse_marker_name};
use sakia_store::pages::list_all;
use tracing::warn;

use super::MonitoredStore;

const LIST_TIMEOUT: Duration = Duration::from_secs(30);

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
#[error(
    "{url} shows that cluster {cluster_id} exists, but the controllers have no metadata of it. If their volumes are \
     not mounted, mount them and restart. If all disks are lost, stop all nodes, empty their directories and run \
     `sakia cluster restore`; see docs/operations/restore.md. To create another cluster, give it its own prefix, or \
     a new cluster.id and empty directories on every node"
)]
pub struct ClusterExistsError {
    url: String,
    cluster_id: String,
}

/// Searches the stores of a new cluster for the markers of an earlier one.
pub struct OwnerSearch {
    stores: Vec<Rc<MonitoredStore>>,
    /// With `cluster.id`, only markers of that ID count. Without it, any cluster may be the one that was lost.
    cluster_id: Option<String>,
    has_warned: Cell<bool>,
}

impl OwnerSearch {
    pub fn new(stores: Vec<Rc<MonitoredStore>>, config: &BrokerConfig) -> Self {
        Self { stores, cluster_id: config.cluster_id.clone(), has_warned: Cell::new(false) }
    }

    /// Returns whether the stores have no markers other than those of `own_incarnation`. If a store does not
    /// respond, this returns `false` after a delay, and can be repeated.
    ///
    /// # Errors
    /// [`ClusterExistsError`] if any store has such a marker.
    pub async fn try_confirm_unused(&self, own_incarnation: Option<Uuid>) -> Result<bool, ClusterExistsError> {
        let results = join_all(self.stores.iter().map(|store| self.find_owner(store, own_incarnation))).await;
        let mut failure = None;
        for (store, result) in self.stores.iter().zip(results) {
            let url = store.handle.url().to_owned();
            match result {
                Ok(None) => {}
                Ok(Some(cluster_id)) => return Err(ClusterExistsError { url, cluster_id }),
                Err(error) => failure = Some((url, error)),
            }
        }
        let Some((url, error)) = failure else { return Ok(true) };
        if !self.has_warned.replace(true) {
            warn!(
                url, %error,
                "a new cluster starts only once its object stores show that it does not exist already; retrying. If \
                 all disks of a cluster were lost, run `sakia cluster restore` instead"
            );
        }
        sleep(RETRY_DELAY).await;
        Ok(false)
    }

    /// Returns the cluster ID of a marker that counts.
    async fn find_owner(&self, store: &MonitoredStore, own: Option<Uuid>) -> Result<Option<String>, StoreError> {
        let root = normalize_prefix(&store.prefix);
        let prefix = match &self.cluster_id {
            Some(cluster_id) => markers_prefix(&store.prefix, cluster_id),
            None => format!("{root}{OWNERS_DIR}/"),
        };
        let listed = timeout(LIST_TIMEOUT, list_all(&*store.client, &prefix)).await;
        let markers = listed.map_err(|_| StoreError::timeout(LIST_TIMEOUT))??;
        let names = markers.iter().filter_map(|marker| marker.key.as_str().strip_prefix(&root));
        let owner = names.filter_map(parse_marker_name).find(|(_, incarnation)| Some(*incarnation) != own);
        Ok(owner.map(|(cluster_id, _)| cluster_id.to_owned()))
    }
}
