//! Detects that the broker is *cut off*: it has lost the controllers and at least half of the brokers.
//!
//! Failed heartbeats alone may mean that the controllers are down, which the brokers outlast. While they fail, the
//! broker therefore asks the others whether they still count it as live. See docs/design/unresponsive-brokers.md.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::sync::join::join_all;
use sakia_io::{Instant, TaskPriority, now, sleep, sleep_until};
use sakia_metadata::image::BrokerImage;
use sakia_metadata::impairment::Impairments;
use sakia_network::peer::{PEER_RESPONSE_BYTES_MAX, PeerAddress, PeerClient, RpcError};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_cluster::DescribeClusterRequest;
use tracing::{error, info};

use super::context::ClusterContext;
use super::lifecycle::BrokerLifecycle;
use crate::shard::CutOff;

/// How often the detector checks whether heartbeats fail.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The time between two probes of a broker, and the timeout of each.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

struct Peer {
    id: BrokerId,
    client: PeerClient,
    /// When the peer last listed this broker as live, or `None` if it has since omitted it.
    confirmed_at: Cell<Option<Instant>>,
    /// Whether the peer's machine has refused a connection since the peer last responded. A broker that restarts
    /// without a controller accepts connections, but serves nothing.
    is_stopped: Cell<bool>,
}

pub(super) struct CutOffDetector {
    context: Rc<ClusterContext>,
    lifecycle: Rc<BrokerLifecycle>,
    /// The result of the latest probes.
    latest: RefCell<Option<Arc<CutOff>>>,
}

impl CutOffDetector {
    pub(super) fn new(context: Rc<ClusterContext>, lifecycle: Rc<BrokerLifecycle>) -> Rc<Self> {
        Rc::new(Self { context, lifecycle, latest: RefCell::default() })
    }

    /// Returns `None` unless the broker is cut off.
    pub(super) fn current(&self) -> Option<Arc<CutOff>> {
        self.latest.borrow().clone().filter(|_| self.lifecycle.is_heartbeat_failing())
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(self: Rc<Self>) {
        // A failover of the controller takes less time than this, and so causes no probes.
        let probe_after = self.context.config.session_timeout / 2;
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Some(unfenced_at) = self.lifecycle.unfenced_at()
                && self.lifecycle.is_heartbeat_failing()
                && now() >= unfenced_at + probe_after
            {
                self.probe_until_heartbeats_resume(unfenced_at).await;
            }
        }
    }

    async fn probe_until_heartbeats_resume(&self, unfenced_at: Instant) {
        let peers = self.connect_to_peers(unfenced_at);
        let session_timeout = self.context.config.session_timeout;
        while self.lifecycle.is_heartbeat_failing() && self.lifecycle.unfenced_at() == Some(unfenced_at) {
            let started_at = now();
            join_all(peers.iter().map(|peer| self.probe(peer))).await;
            let is_lost = |peer: &&Peer| peer.confirmed_at.get().is_none_or(|at| now() >= at + session_timeout);
            let lost: BTreeSet<BrokerId> = peers.iter().filter(is_lost).map(|peer| peer.id).collect();
            let is_sealed = self.context.registration.get().is_stream_sealed();
            let has_lost_stream = is_sealed || self.lifecycle.impairments().intersects(Impairments::WAL_STREAM);
            // A successor that has sealed the stream is running, so a firewall refuses the connections.
            let stopped = peers.iter().filter(|peer| peer.is_stopped.get() && !is_sealed).map(|peer| peer.id).collect();
            let has_lost_half = 2 * lost.len() > peers.len();
            self.publish(has_lost_half.then_some(CutOff { lost, stopped, has_lost_stream }));
            sleep_until(started_at + PROBE_INTERVAL).await;
        }
        self.publish(None);
    }

    /// Returns the other live brokers. Read replicas lead nothing, so they do not count.
    fn connect_to_peers(&self, unfenced_at: Instant) -> Vec<Peer> {
        let node_id = self.context.broker_id();
        let connect = |(id, broker): (&BrokerId, &BrokerImage)| {
            let listener = broker.listener(&self.context.config.inter_broker_listener)?;
            let address = PeerAddress {
                host: listener.host.clone(),
                port: listener.port,
                client_id: format!("cut-off-detector-{node_id}"),
                max_response_bytes: PEER_RESPONSE_BYTES_MAX,
            };
            let client = self.context.security.inter_broker().client(address, TaskPriority::Foreground);
            Some(Peer { id: *id, client, confirmed_at: Cell::new(Some(unfenced_at)), is_stopped: Cell::new(false) })
        };
        let image = self.context.image.borrow();
        let others = image.brokers.iter().filter(|(id, _)| **id != node_id);
        others.filter(|(_, broker)| !broker.is_fenced() && !broker.is_read_replica()).filter_map(connect).collect()
    }

    async fn probe(&self, peer: &Peer) {
        match peer.client.call(&DescribeClusterRequest::default(), 0, PROBE_INTERVAL).await {
            Ok(response) => {
                let is_listed =
                    response.brokers.iter().any(|broker| broker.broker_id == self.context.broker_id().get());
                peer.confirmed_at.set(is_listed.then(now));
                peer.is_stopped.set(false);
            }
            Err(RpcError::Unreachable { is_refused: true, .. }) => peer.is_stopped.set(true),
            Err(_) => {}
        }
    }

    fn publish(&self, cut_off: Option<CutOff>) {
        match (self.latest.borrow().is_some(), &cut_off) {
            (false, Some(CutOff { lost, .. })) => error!(
                lost_brokers = ?Vec::from_iter(lost.iter().map(|broker| broker.get())),
                "this broker has lost the controllers and other brokers, and sends its clients to those that may be \
                 running. If they are, check the network"
            ),
            (true, None) => info!("this broker is no longer cut off from the cluster"),
            _ => {}
        }
        self.latest.replace(cut_off.map(Arc::new));
    }
}
