//! Handles MetadataStream, the long poll with which a broker fetches the metadata events after a given index.
//!
//! If those events are no longer buffered, the broker receives the full image. A response contains only whole log
//! entries and is complete up to its commit index.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchSender;
use sakia_io::{blocking, timeout};
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, MetadataIndex};
use sakia_protocol::messages::metadata_stream::{MetadataEvent, MetadataStreamRequest, MetadataStreamResponse};

use super::{ApiError, parse_sender};
use crate::limits::STREAM_WAIT_MAX;
use crate::{Controller, watch};

/// A response ends at the first entry boundary at which its events have reached this size.
const STREAM_EVENT_BYTES_SOFT_MAX: usize = 8 << 20;

/// How long the response to an admin change waits for the brokers to fetch the change. The change is confirmed in any
/// case, and becomes visible later, as in Kafka.
const PROPAGATION_WAIT_MAX: Duration = Duration::from_millis(100);

/// The index after which each registered broker has last asked for events. It has sent all earlier ones to its shards.
pub(super) struct BrokerProgress(watch::Sender<BTreeMap<BrokerId, MetadataIndex>>);

impl Default for BrokerProgress {
    fn default() -> Self {
        Self(watch::Sender::new(BTreeMap::new()))
    }
}

impl BrokerProgress {
    fn record(&self, image: &Image, broker: BrokerId, index: MetadataIndex) {
        self.0.send_if_modified(|indexes| {
            let previous = indexes.insert(broker, index);
            if previous.is_none() {
                indexes.retain(|broker, _| image.brokers.contains_key(broker));
            }
            previous != Some(index)
        });
    }

    /// Waits briefly until the brokers have reached `index`, because a client may send its next request to any broker.
    /// One that does not is forgotten until it asks again, so a broker that is down delays only one response.
    pub(super) async fn wait_for(&self, index: MetadataIndex) {
        let mut progress = self.0.subscribe();
        let propagated = progress.wait_for(|indexes| indexes.values().all(|at| *at >= index));
        if timeout(PROPAGATION_WAIT_MAX, propagated).await.is_err() {
            self.0.send_if_modified(|indexes| {
                indexes.retain(|_, at| *at >= index);
                true
            });
        }
    }
}

pub(super) async fn handle(
    controller: &Controller,
    progress: &BrokerProgress,
    body: &MetadataStreamRequest,
) -> Result<MetadataStreamResponse, ApiError> {
    let broker = check_requester(controller, body)?;
    let from = MetadataIndex::from_wire(body.from_index);
    if let Some(from) = from {
        if from > controller.commit_index() && !controller.verify_leadership().await {
            // Another controller has become the leader, and this one has not noticed yet.
            return Err(ErrorCode::NotController.into());
        }
        let commit = controller.commit_index();
        if from > commit {
            let message = format!("the metadata log ends at index {commit}");
            return Err(ApiError::with_message(ErrorCode::OffsetOutOfRange, message));
        }
        progress.record(&controller.image(), broker, from);
        let wait = Duration::from_millis(u64::try_from(body.max_wait_ms).unwrap_or(0)).min(STREAM_WAIT_MAX);
        controller.wait_for_entry_after(from, wait).await;
        check_requester(controller, body)?;
    }
    let image = controller.image();
    let commit = image.index;
    let timelines = controller.timelines_after(from).unwrap_or_default().into();
    let base =
        MetadataStreamResponse { controller_epoch: image.controller_epoch.get(), timelines, ..Default::default() };
    Ok(match from.and_then(|from| controller.events_after(from)) {
        Some(events) => {
            let (events, last_index) = encode_events(&events, commit);
            MetadataStreamResponse { commit_index: last_index.get(), events, ..base }
        }
        None => MetadataStreamResponse {
            commit_index: commit.get(),
            image: Some(blocking(move || Bytes::from(image.encode())).await),
            image_index: commit.get(),
            ..base
        },
    })
}

/// Checks that this controller is active, so that its image is current, and that the broker is registered with the
/// given epoch. A broker that was unregistered while it runs is served too, so that it gives up its leaderships and
/// directs its clients to the new leaders.
fn check_requester(controller: &Controller, body: &MetadataStreamRequest) -> Result<BrokerId, ApiError> {
    if !controller.is_active() {
        return Err(ErrorCode::NotController.into());
    }
    let image = controller.image();
    let (id, epoch) = parse_sender(body.broker_id, body.broker_epoch)?;
    let was_unregistered = !image.brokers.contains_key(&id) && image.metadata_partitions.contains_key(&id);
    if image.broker_at(id, epoch).is_none() && !was_unregistered {
        return Err(ErrorCode::StaleBrokerEpoch.into());
    }
    Ok(id)
}

/// Encodes whole entries up to the size limit. Also returns the index up to which the result is complete.
fn encode_events(events: &[(MetadataIndex, Event)], commit: MetadataIndex) -> (Vec<MetadataEvent>, MetadataIndex) {
    let mut encoded: Vec<MetadataEvent> = Vec::with_capacity(events.len());
    let mut bytes = 0;
    for (index, event) in events {
        if let Some(last) = encoded.last().map(|event| event.index)
            && bytes >= STREAM_EVENT_BYTES_SOFT_MAX
            && last != index.get()
        {
            return (encoded, MetadataIndex::new(last));
        }
        let body = event.encode();
        bytes += body.len();
        encoded.push(MetadataEvent { index: index.get(), body: Bytes::from(body) });
    }
    (encoded, commit)
}

#[cfg(test)]
mod tests {
    use sakia_metadata::event::ConfigsSet;
    use sakia_metadata::image::ConfigResource;

    use super::*;

    fn large() -> Event {
        let value = Some("x".repeat(STREAM_EVENT_BYTES_SOFT_MAX / 2 + 1));
        ConfigsSet { resource: ConfigResource::Cluster, changes: vec![("name".into(), value)] }.into()
    }

    #[test]
    fn response_is_truncated_at_an_entry_boundary_and_reports_its_last_index() {
        let index = MetadataIndex::new;
        let events = [(index(3), large()), (index(4), large()), (index(4), large()), (index(6), large())];
        let (encoded, last_index) = encode_events(&events, index(9));
        assert_eq!((encoded.len(), last_index), (3, index(4)));
        let (encoded, last_index) = encode_events(&events[3..], index(9));
        assert_eq!((encoded.len(), last_index), (1, index(9)));
    }
}
