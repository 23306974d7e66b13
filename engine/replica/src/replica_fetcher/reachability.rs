//! Tells the control thread whether a fetcher's leader can be reached. See docs/design/unresponsive-brokers.md.
//!
//! A fetch can be slow for many reasons, so a fetcher that gets no responses sends a probe on a new connection. A
//! leader that has failed a probe is probed until it responds, even after it has lost its partitions. It would
//! otherwise be elected again.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep_until};
use sakia_protocol::messages::api_versions::ApiVersionsRequest;

use super::Fetcher;
use super::fetch_loop::connect;
use crate::cluster::messages::ControlMessage;

/// The time without a fetch response after which the leader is probed, and the timeout of that probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the task is dropped.
pub(super) async fn run(fetcher: Rc<Fetcher>) {
    let mut was_reachable = true;
    let mut checked_at = now();
    loop {
        sleep_until(checked_at + PROBE_INTERVAL).await;
        checked_at = now();
        let is_unused = was_reachable && fetcher.partitions.borrow().is_empty();
        let is_reachable = fetcher.has_response.take() || is_unused || probe(&fetcher).await;
        if is_reachable != was_reachable {
            was_reachable = is_reachable;
            let message = ControlMessage::Reachability { leader: fetcher.leader, is_reachable };
            // The control thread closes its mailbox only when the process is exiting.
            let _ = fetcher.replicas.control.send(message).await;
        }
    }
}

async fn probe(fetcher: &Fetcher) -> bool {
    let Some(peer) = connect(fetcher) else { return false };
    peer.call(&ApiVersionsRequest::default(), 0, PROBE_INTERVAL).await.is_ok()
}
