//! Samples the lag of the groups that one shard coordinates.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_admin::lag::{OffsetLags, TopicOffsets, lag_requests};
use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_coordinator::group::GroupCoordinator;
use sakia_io::sync::join::join_all;
use sakia_io::{TaskPriority, blocking, now, sleep};
use sakia_metadata::Image;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_protocol::messages::describe_lag::DescribeLagRequest;
use sakia_replica::coordinators::{OperationCost, led_partitions};
use sakia_replica::replica_manager::PeerPool;
use tracing::debug;

use crate::api::ApiContext;

const INTERVAL: Duration = Duration::from_secs(15);

/// How long the sampler waits for a leader. It then does without that leader until the next interval.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Samples the lag for as long as the broker records the history of its metrics.
pub(crate) async fn run_lag_sampling_loop(context: Rc<ApiContext>) {
    context.metrics.history.wait_until_enabled().await;
    let peers = PeerPool::new(format!("sakia-lag-{}", context.config.node_id), TaskPriority::Background);
    loop {
        let started = now();
        let round = SamplingRound { context: &context, peers: &peers, unresponsive: RefCell::default() };
        for key in context.groups.loaded_partitions() {
            round.sample(key).await;
        }
        let led = context.replicas.with_image(|image| led_partitions(image, OFFSETS_TOPIC, context.config.node_id));
        context.metrics.lag_history.retain(|key| led.contains(key));
        // However many offsets there are, the sampler pauses for at least half of the time.
        let elapsed = now() - started;
        sleep(INTERVAL.saturating_sub(elapsed).max(elapsed)).await;
    }
}

struct SamplingRound<'a> {
    context: &'a ApiContext,
    peers: &'a PeerPool,
    unresponsive: RefCell<BTreeSet<BrokerId>>,
}

impl SamplingRound<'_> {
    async fn sample(&self, key: TopicIdPartition) -> Option<()> {
        let context = self.context;
        let image = context.replicas.metadata().snapshot();
        let read = move |coordinator: &GroupCoordinator| {
            let groups = committed_offsets(coordinator, &image);
            (lag_requests(groups.iter().flat_map(|(_, topics)| topics)), groups)
        };
        let (_, (requests, groups)) = context.groups.read(&key, OperationCost::Scan, read).await?;
        let history = context.metrics.lag_history.clone();
        if groups.is_empty() {
            history.retain(|other| *other != key);
            return None;
        }
        let time = now();
        let lags = RefCell::default();
        join_all(requests.chunk_by(|one, next| one.0 == next.0).map(|requests| self.ask(requests, &lags))).await;
        let lags = lags.into_inner();
        blocking(move || {
            let of_topic = |offsets: &TopicOffsets| (offsets.topic.name.clone(), lags.of_topic(offsets));
            let sample = groups.into_iter().map(|(id, topics)| (id, topics.iter().map(of_topic).collect()));
            history.push(key, time, sample.collect());
        })
        .await;
        Some(())
    }

    /// Sends the requests for one leader in turn.
    async fn ask(&self, requests: &[(BrokerId, DescribeLagRequest)], lags: &RefCell<OffsetLags>) {
        for (leader, request) in requests {
            let client = self.peers.client(&self.context.replicas, *leader);
            let Some(client) = client.filter(|_| !self.unresponsive.borrow().contains(leader)) else { return };
            match client.call(request, 0, REQUEST_TIMEOUT).await {
                Ok(response) => lags.borrow_mut().add(request, response),
                Err(error) => {
                    debug!(%leader, %error, "failed to sample the lag of groups");
                    self.unresponsive.borrow_mut().insert(*leader);
                }
            }
        }
    }
}

/// Returns the offsets of each group that has any in a topic that exists.
fn committed_offsets(coordinator: &GroupCoordinator, image: &Image) -> Vec<(String, Vec<TopicOffsets>)> {
    let offsets: Vec<_> = coordinator.committed_offsets().filter(|(.., committed)| committed.offset >= 0).collect();
    let groups = offsets.chunk_by(|one, next| one.0 == next.0).filter_map(|of_group| {
        let topics = of_group.chunk_by(|one, next| one.1 == next.1).filter_map(|of_topic| {
            let partitions = of_topic.iter().map(|(_, _, index, committed)| (*index, committed.offset)).collect();
            Some(TopicOffsets { topic: image.topic_named(of_topic[0].1)?.clone(), partitions })
        });
        let topics: Vec<_> = topics.collect();
        (!topics.is_empty()).then(|| (of_group[0].0.to_owned(), topics))
    });
    groups.collect()
}
