//! Tells the control thread whether a leader can be reached. See docs/design/unresponsive-brokers.md.
//!
//! A fetch can be slow for many reasons, so the shard of the shared fetcher sends a probe on a new connection if no
//! fetcher for the leader gets responses. A leader that has failed a probe is probed until it responds, even after it
//! has lost its partitions. It would otherwise be elected again.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep_until};
use sakia_network::peer::{PeerClient, RpcError};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::api_versions::ApiVersionsRequest;

use super::FetcherContext;
use super::fetch_loop::connect;
use super::group::FetcherGroup;
use crate::cluster::messages::ControlMessage;

/// The time without a fetch response after which the leader is probed, and the timeout of that probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the task is dropped.
pub(super) async fn run(group: Rc<FetcherGroup>) {
    let mut was_reachable = true;
    let mut checked_at = now();
    let mut peer = None;
    loop {
        sleep_until(checked_at + PROBE_INTERVAL).await;
        checked_at = now();
        let is_unused = was_reachable && !group.has_partitions() && !group.followed.has_local_groups();
        let needs_probe = !group.followed.take_has_response() && !is_unused;
        if !needs_probe {
            peer = None;
        }
        let is_reachable = !needs_probe
            || matches!(probe(&group.context, group.leader, &mut peer, PROBE_INTERVAL).await, Some(Ok(())));
        if is_reachable != was_reachable {
            was_reachable = is_reachable;
            let message = ControlMessage::Reachability { leader: group.leader, is_reachable };
            // The control thread closes its mailbox only when the process is exiting.
            let _ = group.context.replicas.control.send(message).await;
        }
    }
}

/// Sends the leader a request that has no effect. Returns `None` if its address is unknown.
///
/// Consecutive probes share the client in `peer`, because its handshakes may take longer than one probe.
pub(super) async fn probe(
    context: &FetcherContext,
    leader: BrokerId,
    peer: &mut Option<Rc<PeerClient>>,
    timeout: Duration,
) -> Option<Result<(), RpcError>> {
    let (host, port) = context.replicas.metadata().peer_address(leader)?;
    if peer.as_ref().is_none_or(|peer| peer.address().host != host || peer.address().port != port) {
        *peer = connect(context, leader);
    }
    Some(peer.as_ref()?.call(&ApiVersionsRequest::default(), 0, timeout).await.map(drop))
}
