//! Keeps a connection ready for a fetcher that may be given partitions at any moment.
//!
//! A local group gets its partitions only once one of its fetchers has connected. The shared fetcher keeps its
//! connection for as long as there are local groups. A handover therefore rarely waits for a handshake, and replication
//! continues if the leader accepts no further connection.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::select::either;
use sakia_io::{now, sleep};
use sakia_network::peer::PeerClient;
use tracing::warn;

use super::Fetcher;
use super::reachability::probe;

/// The interval between the requests that keep the leader from closing an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the fetcher has partitions. Returns `peer` or a newer connection, if one was worth keeping.
pub(super) async fn wait_for_partitions(fetcher: &Fetcher, mut peer: Option<Rc<PeerClient>>) -> Option<Rc<PeerClient>> {
    while fetcher.partitions.borrow().is_empty() {
        if fetcher.needs_new_session.take() || !fetcher.followed.has_local_groups() {
            peer = None;
        }
        if fetcher.followed.has_local_groups() {
            either(keep_alive(fetcher, &mut peer), fetcher.state_changed.wait()).await;
        } else {
            fetcher.state_changed.wait().await;
        }
    }
    peer.filter(|_| !fetcher.needs_new_session.get())
}

/// Sends one request, connecting first if necessary, and waits until the next one is due.
async fn keep_alive(fetcher: &Fetcher, peer: &mut Option<Rc<PeerClient>>) {
    match probe(&fetcher.context, fetcher.leader, peer, KEEPALIVE_TIMEOUT).await {
        None => {}
        Some(Ok(())) => {
            if let Some(set) = fetcher.local_set() {
                fetcher.replicas().context().fetcher_updates.on_local_connected(set);
            }
        }
        Some(Err(error)) => {
            *peer = None;
            fetcher.return_partitions();
            let log = &fetcher.context.local_failure_log;
            if fetcher.local_set().is_some() && log.record(1, now().as_duration()).is_some() {
                warn!(
                    leader = %fetcher.leader, %error,
                    "failed to open a further connection for direct replication; using one for all shards. If the \
                     leader is running, check its max.connections and max.connections.per.ip"
                );
            }
        }
    }
    sleep(KEEPALIVE_INTERVAL).await;
}
