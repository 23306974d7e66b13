//! Sends DescribeLag requests from one shard to the leaders of partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, spawn};
use sakia_metrics::Counter;
use sakia_network::peer::PeerClient;
use sakia_protocol::codec::Decode;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, LagOffset, OffsetLag};
use sakia_remote::cost::ZoneRelation;
use tracing::debug;
use usize_cast::FromUsize;

use crate::pacing::pace;
use crate::replica_manager::{PeerPool, ReplicaManager};

/// The client ID of a broker's requests begins with this, which distinguishes them from those of clients.
pub const LAG_CLIENT_ID_PREFIX: &str = "sakia-lag-";

/// The approximate size of a request and its response without any offsets.
const HEADER_BYTES: usize = 45;

/// The number of offsets in one request, which is small enough for a shard to encode and decode without yielding.
const OFFSETS_PER_REQUEST: usize = 1_000;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A partition and an offset in it.
pub(super) type Position = (TopicIdPartition, i64);

/// Returns the number of offsets from `offset` to the high watermark. Those that retention has deleted do not count.
pub(super) fn offsets_behind(offset: i64, described: &OffsetLag) -> i64 {
    described.high_watermark.saturating_sub(offset.max(described.log_start_offset)).max(0)
}

/// Asks the leaders of partitions how far offsets are behind.
pub struct LagClient {
    replicas: Rc<ReplicaManager>,
    peers: PeerPool,
    cross_zone_bytes: Counter,
}

impl LagClient {
    /// `cross_zone_bytes` counts the requests to leaders in other zones, and their responses.
    pub fn new(replicas: Rc<ReplicaManager>, cross_zone_bytes: Counter) -> Self {
        let peers =
            PeerPool::new(format!("{LAG_CLIENT_ID_PREFIX}{}", replicas.config.node_id), TaskPriority::Background);
        Self { replicas, peers, cross_zone_bytes }
    }

    /// Returns the descriptions of the positions whose leaders have responded.
    pub(super) async fn query(&self, positions: impl Iterator<Item = Position>) -> BTreeMap<Position, OffsetLag> {
        let replicas = &self.replicas;
        let mut by_leader: BTreeMap<BrokerId, BTreeSet<Position>> = BTreeMap::new();
        for (count, position) in positions.enumerate() {
            if let Some((leader, _)) = replicas.metadata().leader_of(&position.0) {
                by_leader.entry(leader).or_default().insert(position);
            }
            pace(count).await;
        }
        let mut queries = Vec::new();
        for (leader, positions) in by_leader {
            let Some(client) = self.peers.client(replicas, leader) else { continue };
            let is_cross_zone = replicas.metadata().zone_of(leader) == ZoneRelation::Other;
            let traffic = is_cross_zone.then(|| self.cross_zone_bytes.clone());
            queries.push(spawn(TaskPriority::Background, query_leader(client, positions, traffic)));
        }
        let mut responses = BTreeMap::new();
        for query in queries {
            for (count, (position, described)) in query.await.into_iter().enumerate() {
                responses.insert(position, described);
                pace(count).await;
            }
        }
        responses
    }
}

/// Sends one request at a time, and stops at the first that fails. Adds the bytes of both directions to `traffic`.
async fn query_leader(
    client: Rc<PeerClient>,
    positions: BTreeSet<Position>,
    traffic: Option<Counter>,
) -> Vec<(Position, OffsetLag)> {
    let to_wire =
        |&(key, offset): &Position| LagOffset { topic_id: key.topic_id, partition_index: key.partition.get(), offset };
    let mut lags = Vec::new();
    let mut positions = positions.into_iter();
    while positions.len() > 0 {
        let chunk: Vec<_> = positions.by_ref().take(OFFSETS_PER_REQUEST).collect();
        let request = DescribeLagRequest { offsets: chunk.iter().map(to_wire).collect(), include_rates: false };
        let response = match client.call(&request, 0, REQUEST_TIMEOUT).await {
            Ok(response) => response,
            Err(error) => {
                debug!(%error, "failed to query a leader for the lag of groups");
                break;
            }
        };
        if let Some(traffic) = &traffic {
            traffic.add(u64::from_usize(HEADER_BYTES + chunk.len() * (LagOffset::SIZE_MIN + OffsetLag::SIZE_MIN)));
        }
        lags.extend(chunk.into_iter().zip(response.lags).filter(|(_, described)| described.high_watermark >= 0));
    }
    lags
}
