//! Fetches cluster metadata from the controller and publishes it to the shards and the combiner.
//!
//! The listener long-polls with MetadataStream requests. It receives a full image first and events after that, applies
//! them to its own image, and sends them to every shard in order, waiting for mailbox capacity.
//!
//! Invariants:
//!
//! - The first image that a shard receives contains this process's registration (R2).
//! - The events of one metadata index are published together.
//! - An event that this binary cannot decode is never skipped. It stops the broker.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_config::SkippedValue;
use sakia_io::{Resolver, Sender, fs, maybe_yield, sleep};
use sakia_log::checkpoint::{LogDirRole, MetaProperties};
use sakia_metadata::image::PartitionImage;
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::binary::decode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, ControllerEpoch, MetadataIndex};
use sakia_protocol::messages::metadata_stream::{MetadataEvent, MetadataStreamRequest, MetadataStreamResponse};
use tracing::{debug, info, warn};

use super::context::ClusterContext;
use super::controller_client::Channel;
use super::error::{FatalError, RequestError};
use super::lifecycle::BrokerLifecycle;
use super::messages::{ClusterUpdate, CombinerUpdate};
use super::placement::PlacementManager;
use super::stores::OwnerSearch;
use super::strays::StrayCleaner;
use crate::shard::intact_since;
use crate::shard::log_dir::LogDirOrigin;

/// How long the controller may hold a MetadataStream request while there is no new metadata.
const FETCH_MAX_WAIT: Duration = Duration::from_secs(2);
const _: () = assert!(FETCH_MAX_WAIT.as_millis() <= sakia_controller::limits::STREAM_WAIT_MAX.as_millis());

/// How much longer than [`FETCH_MAX_WAIT`] a MetadataStream request may take before it times out.
const FETCH_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

/// The delay after a failed metadata fetch.
const FETCH_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The reason why a metadata fetch failed. Every variant except `Fatal` is retried.
#[derive(Debug, thiserror::Error)]
enum MetadataFetchError {
    #[error(transparent)]
    Fatal(#[from] FatalError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the response has a stale controller epoch")]
    StaleControllerEpoch,
    #[error("the image at index {received} is older than the current one at index {current}")]
    StaleImage { received: MetadataIndex, current: MetadataIndex },
    #[error("the response has a negative metadata index")]
    NegativeIndex,
    #[error("the metadata indexes in the response are out of order")]
    IndexOutOfOrder,
    #[error("the cluster is new, and an object store that may belong to an earlier one is unavailable")]
    StoresUnavailable,
}

type MetadataEntry = (MetadataIndex, Vec<Event>);

/// Keeps the broker's metadata image up to date.
pub(super) struct MetadataListener {
    context: Rc<ClusterContext>,
    lifecycle: Rc<BrokerLifecycle>,
    strays: Rc<StrayCleaner>,
    placement: Rc<PlacementManager>,
    combiner: Option<Sender<CombinerUpdate>>,
    owner_search: OwnerSearch,
    /// The highest controller epoch in any response so far.
    controller_epoch: ControllerEpoch,
    /// Whether the shards have received the current image, so that further changes can be sent as deltas.
    is_image_published: bool,
    /// The broker epoch that was last sent to the combiner.
    combiner_epoch: Option<BrokerEpoch>,
    /// The active brokers that were last sent to the combiner.
    combiner_active_brokers: BTreeSet<BrokerId>,
}

impl MetadataListener {
    pub(super) fn new(
        context: Rc<ClusterContext>,
        lifecycle: Rc<BrokerLifecycle>,
        strays: Rc<StrayCleaner>,
        placement: Rc<PlacementManager>,
        combiner: Option<Sender<CombinerUpdate>>,
        owner_search: OwnerSearch,
    ) -> Self {
        Self {
            context,
            lifecycle,
            strays,
            placement,
            combiner,
            owner_search,
            controller_epoch: ControllerEpoch::ZERO,
            is_image_published: false,
            combiner_epoch: None,
            combiner_active_brokers: BTreeSet::new(),
        }
    }

    /// Fetches and publishes metadata until a fatal error occurs or the task is dropped.
    pub(super) async fn run(mut self) {
        loop {
            let epoch = self.lifecycle.wait_until_registered().await;
            let result = match self.fetch(epoch).await {
                Ok(response) => self.handle_response(response, epoch).await,
                Err(error) => Err(error.into()),
            };
            match result {
                Ok(()) => {}
                Err(MetadataFetchError::Fatal(error)) => return self.lifecycle.fail(&error),
                Err(error) => {
                    debug!(broker = %self.context.broker_id(), %error, "failed to fetch cluster metadata; retrying");
                    sleep(FETCH_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn fetch(&self, epoch: BrokerEpoch) -> Result<MetadataStreamResponse, RequestError> {
        let has_image = !self.context.image.borrow().cluster_id.is_empty();
        let request = MetadataStreamRequest {
            broker_id: self.context.broker_id().get(),
            broker_epoch: epoch.get(),
            from_index: MetadataIndex::to_wire(has_image.then(|| self.current_index())),
            max_wait_ms: i32::try_from(FETCH_MAX_WAIT.as_millis()).expect("the maximum wait fits in an i32"),
        };
        let timeout = FETCH_MAX_WAIT + FETCH_TIMEOUT_MARGIN;
        Ok(self.context.controller.call(Channel::Metadata, &request, 0, timeout).await?)
    }

    fn current_index(&self) -> MetadataIndex {
        self.context.image.borrow().index
    }

    async fn handle_response(
        &mut self,
        response: MetadataStreamResponse,
        epoch: BrokerEpoch,
    ) -> Result<(), MetadataFetchError> {
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::OffsetOutOfRange => {
                // The next process reports the checkpointed index when it registers, which reveals the loss.
                self.strays.advance_checkpoint(self.current_index()).await?;
                return Err(FatalError::ControllerLostMetadata.into());
            }
            code => return Err(RequestError::Rejected(code).into()),
        }
        let controller_epoch = ControllerEpoch::from_wire(response.controller_epoch).unwrap_or(ControllerEpoch::ZERO);
        if controller_epoch < self.controller_epoch {
            return Err(MetadataFetchError::StaleControllerEpoch);
        }
        self.controller_epoch = controller_epoch;
        if !response.timelines.is_empty() {
            self.context.timelines.replace(decode(&response.timelines).map_err(FatalError::UndecodableMetadata)?);
        }
        if let Some(bytes) = &response.image {
            let image = Image::decode(bytes).map_err(FatalError::UndecodableMetadata)?;
            self.replace_image(image, epoch).await?;
        }
        let commit_index = MetadataIndex::from_wire(response.commit_index).ok_or(MetadataFetchError::NegativeIndex)?;
        let mut entries = decode_entries(&response.events)?;
        // Entries without events must advance the index too, because the controller waits for brokers to reach it.
        if entries.last().is_none_or(|(last, _)| *last < commit_index) {
            entries.push((commit_index, Vec::new()));
        }
        for (index, events) in entries {
            if self.is_image_published && events.iter().any(|event| self.requires_checkpoint(event)) {
                // Checkpointing the commit index covers the remaining entries of the response as well.
                self.strays.advance_checkpoint(commit_index).await?;
            }
            self.apply_entry(index, events, epoch).await?;
            maybe_yield().await;
        }
        self.update_config().await;
        self.context.controller.update_voters(&self.context.image.borrow());
        self.prefetch_addresses();
        self.update_combiner(epoch).await;
        Ok(())
    }

    /// Keeps the addresses of all nodes in the resolver's cache, so that a failover does not wait for a DNS lookup.
    fn prefetch_addresses(&self) {
        let resolver = Resolver::current();
        let image = self.context.image.borrow();
        let name = &self.context.config.inter_broker_listener;
        let brokers = image.brokers.values().filter_map(|broker| broker.listener(name));
        for listener in brokers.chain(image.voters.values()) {
            resolver.prefetch(&listener.host);
        }
    }

    /// Derives the config of the control thread and the combiner from the image. Each shard derives its own, so that
    /// its config changes in order with the other metadata.
    async fn update_config(&self) {
        let dynamic_config = &self.context.dynamic_config;
        let Some(skipped) = dynamic_config.update(&self.context.image.borrow()) else { return };
        let config = dynamic_config.snapshot();
        for SkippedValue { scope, name, error } in skipped {
            warn!(?scope, name, %error, "ignoring a dynamic config that is invalid on this broker");
        }
        // The values are not logged, because that of an unknown key may be a secret.
        let broker = config.dynamic.node.keys();
        let cluster = config.dynamic.cluster.keys();
        info!(?broker, ?cluster, "applied the dynamic config");
        self.context.security.reconfigure(&config.security);
        if let Some(combiner) = &self.combiner {
            // The combiner closes its mailbox only when the process is exiting.
            let _ = combiner.send(CombinerUpdate::Config(config)).await;
        }
    }

    /// Returns whether the metadata checkpoint must cover `event` before a shard sees it (R22). This applies if the
    /// event can make a shard create a partition directory or append in a new leader epoch.
    fn requires_checkpoint(&self, event: &Event) -> bool {
        match event {
            Event::TopicCreated(_) | Event::PartitionsAdded(_) => true,
            Event::PartitionChanged(changed) => {
                let image = self.context.image.borrow();
                let broker = self.context.broker_id();
                let before = image.partition(&changed.key);
                let after = &changed.partition;
                let added_at = |record: &PartitionImage| Some(record.reassignment.as_ref()?.added_at);
                let is_elected = after.leader == Some(broker)
                    && before.is_none_or(|before| before.leader_epoch < after.leader_epoch);
                is_elected || (after.is_adding(broker) && before.and_then(added_at) != added_at(after))
            }
            _ => false,
        }
    }

    async fn replace_image(&mut self, image: Image, epoch: BrokerEpoch) -> Result<(), MetadataFetchError> {
        let received = image.index;
        let current = self.current_index();
        if received < current {
            return Err(MetadataFetchError::StaleImage { received, current });
        }
        self.check_new_cluster(&image).await?;
        self.check_cluster_identity(&image, epoch).await?;
        self.check_not_taken_over(&image, epoch)?;
        *self.context.image.borrow_mut() = image;
        self.context.last_change_index.set(Some(received));
        self.is_image_published = false;
        Ok(self.publish_image(epoch).await?)
    }

    /// Checks that a cluster which has done nothing yet does not take the place of one whose disks were lost. The
    /// broker stays fenced meanwhile, because it applies no metadata.
    async fn check_new_cluster(&self, image: &Image) -> Result<(), MetadataFetchError> {
        let is_first_image = self.context.image.borrow().cluster_id.is_empty();
        let is_new = image.stores.is_empty() && image.restore.is_none() && image.topics().next().is_none();
        if !is_first_image || !is_new {
            return Ok(());
        }
        let is_unused =
            self.owner_search.try_confirm_unused(Some(image.incarnation)).await.map_err(FatalError::from)?;
        // The next image may show that another broker has reached the stores.
        if is_unused { Ok(()) } else { Err(MetadataFetchError::StoresUnavailable) }
    }

    /// Checks that `image` has the cluster ID of the log directory and the cluster incarnation of all earlier images. A
    /// new log directory adopts the image's cluster ID.
    async fn check_cluster_identity(&self, image: &Image, epoch: BrokerEpoch) -> Result<(), FatalError> {
        let context = &self.context;
        let has_incarnation_changed = {
            let current = context.image.borrow();
            !current.cluster_id.is_empty() && current.incarnation != image.incarnation
        };
        let cluster_id = context.cluster_id.borrow().clone();
        if has_incarnation_changed && cluster_id.as_ref() == Some(&image.cluster_id) {
            return Err(FatalError::ClusterIncarnationChanged);
        }
        if has_incarnation_changed || cluster_id.as_ref().is_some_and(|id| *id != image.cluster_id) {
            return Err(context.inconsistent_cluster_id());
        }
        if !context.image.borrow().cluster_id.is_empty() {
            return Ok(());
        }
        // This precedes the first write by a shard, so that a log directory with data always names its owner.
        for dir in context.log_dirs.online().filter(|dir| dir.at_startup.origin == LogDirOrigin::New) {
            let properties = MetaProperties {
                node: context.broker_id(),
                role: LogDirRole::Broker,
                cluster: image.cluster_id.clone(),
                directory: dir.at_startup.directory_id,
            };
            if let Err(error) = properties.write(&dir.path).await {
                context.log_dirs.fail(dir, &format_args!("failed to write meta.properties: {error}"));
            }
        }
        for dir in context.log_dirs.online().filter(|dir| dir.at_startup.intact_since.is_none()) {
            // Without the file, the next process merely assumes that the directory may have lost writes.
            let _ = intact_since::write(&dir.path, epoch).await;
        }
        // The marks let the next process find out whether the log directories have stayed mounted (R3). They follow the
        // registration, so a remount is reported even if the first process after it exits early.
        for dir in context.log_dirs.online() {
            if let Err(error) = fs::set_mount_mark(&dir.path).await {
                let log_dir = dir.path.display();
                info!(%log_dir, %error, "cannot detect a remount, so every crash will count as an unclean restart");
            }
        }
        *context.cluster_id.borrow_mut() = Some(image.cluster_id.clone());
        Ok(())
    }

    /// Checks that no other process has registered with this broker's ID since `epoch`. The leaderships in the image
    /// would belong to that process.
    fn check_not_taken_over(&self, image: &Image, epoch: BrokerEpoch) -> Result<(), FatalError> {
        let incarnation = self.context.registration.get().incarnation();
        match image.brokers.get(&self.context.broker_id()) {
            Some(broker) if broker.incarnation != incarnation && broker.epoch > epoch => {
                Err(FatalError::NodeIdTakenOver)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether `event` registers another process with this broker's ID. The events that follow assign
    /// leaderships to that process. The shards would mistake them for their own, even if this process has since
    /// regained the ID (R2).
    fn registers_other_process(&self, event: &Event) -> bool {
        let Event::BrokerRegistered(event) = event else { return false };
        let own = self.context.registration.get();
        event.broker == self.context.broker_id()
            && event.registration.incarnation != own.incarnation()
            && own.last_retired_epoch() != Some(event.registration.epoch)
    }

    fn starts_new_incarnation(&self, event: &Event) -> bool {
        let Event::ControllerActivated(event) = event else { return false };
        event.incarnation != self.context.image.borrow().incarnation
    }

    async fn apply_entry(
        &mut self,
        index: MetadataIndex,
        events: Vec<Event>,
        epoch: BrokerEpoch,
    ) -> Result<(), FatalError> {
        if index <= self.current_index() {
            return Ok(());
        }
        if self.is_image_published && events.iter().any(|event| self.starts_new_incarnation(event)) {
            return Err(FatalError::ClusterIncarnationChanged);
        }
        if self.is_image_published && events.iter().any(|event| self.registers_other_process(event)) {
            return Err(FatalError::NodeIdTakenOver);
        }
        {
            let mut image = self.context.image.borrow_mut();
            for event in &events {
                image.apply(index, event);
            }
            image.advance(index);
        }
        if events.iter().any(|event| !matches!(event, Event::StreamFloorSet(_))) {
            self.context.last_change_index.set(Some(index));
        }
        self.check_not_taken_over(&self.context.image.borrow(), epoch)?;
        if !self.is_image_published {
            return self.publish_image(epoch).await;
        }
        let events: Arc<[Event]> = events.into();
        let _no_handoff = self.context.handoff_lock.prevent_handoff().await;
        self.placement
            .assign_replicas(events.iter().filter_map(|event| self.placement.topic_with_new_replicas(event)))
            .await;
        for shard in self.context.shards.iter() {
            // A shard closes its mailbox only when the process is exiting.
            let _ = shard.send(ClusterUpdate::Delta { index, events: events.clone() }).await;
        }
        self.context.published_index.store(index.get(), Ordering::Release);
        Ok(())
    }

    /// Sends the image to every shard, unless it is older than this process's registration (R2). A broker epoch is the
    /// metadata index of its registration.
    async fn publish_image(&mut self, epoch: BrokerEpoch) -> Result<(), FatalError> {
        let index = self.current_index();
        if index.get() < epoch.get() {
            return Ok(());
        }
        let image = Arc::new(self.context.image.borrow().clone());
        // A broker without tiered storage must not start in a cluster that has tiered topics, because it could not read
        // their whole logs. If a topic becomes tiered later, the broker keeps running without its partitions.
        let is_first_image = self.strays.checkpoint().is_none();
        if is_first_image
            && !self.context.config.tiered_storage.enabled
            && let Some(topic) = image.topics().find(|topic| topic.is_tiered())
        {
            return Err(FatalError::TieredStorageDisabled { topic: topic.name.to_string() });
        }
        // Which directories a read replica keeps depends on the topic defaults.
        self.update_config().await;
        self.strays.on_image(&image).await?;
        info!(broker = %self.context.broker_id(), %index, topics = image.topics().len(), "loaded metadata image");
        let _no_handoff = self.context.handoff_lock.prevent_handoff().await;
        self.placement.assign_replicas(image.topics().map(|topic| topic.id)).await;
        for shard in self.context.shards.iter() {
            let _ = shard.send(ClusterUpdate::Image { index, image: image.clone() }).await;
        }
        self.is_image_published = true;
        self.context.published_index.store(index.get(), Ordering::Release);
        Ok(())
    }

    /// Sends the combiner the broker epoch, once the metadata contains it, and any change to the active brokers.
    async fn update_combiner(&mut self, epoch: BrokerEpoch) {
        let Some(combiner) = &self.combiner else { return };
        if !self.is_image_published || self.current_index().get() < epoch.get() {
            return;
        }
        let incarnation = self.context.image.borrow().incarnation;
        let active: BTreeSet<BrokerId> = self.context.image.borrow().active_brokers().collect();
        let has_epoch_changed = self.combiner_epoch.replace(epoch) != Some(epoch);
        let have_brokers_changed = std::mem::replace(&mut self.combiner_active_brokers, active.clone()) != active;
        let lost_checkpoint = self.strays.checkpoint().filter(|checkpoint| checkpoint.is_lost);
        let registered = CombinerUpdate::Registered {
            broker_epoch: epoch,
            incarnation,
            lost_incarnation: lost_checkpoint.map(|checkpoint| checkpoint.incarnation),
        };
        let updates = [
            has_epoch_changed.then_some(registered),
            have_brokers_changed.then_some(CombinerUpdate::ActiveBrokers(active)),
        ];
        for update in updates.into_iter().flatten() {
            if combiner.send(update).await.is_err() {
                warn!(
                    broker = %self.context.broker_id(),
                    "failed to send a cluster update because the combiner has stopped"
                );
            }
        }
    }
}

/// Decodes events and groups them by metadata index, in ascending order.
fn decode_entries(events: &[MetadataEvent]) -> Result<Vec<MetadataEntry>, MetadataFetchError> {
    let mut entries: Vec<MetadataEntry> = Vec::new();
    for event in events {
        let index = MetadataIndex::from_wire(event.index).ok_or(MetadataFetchError::NegativeIndex)?;
        let body = Event::decode(&event.body).map_err(FatalError::UndecodableMetadata)?;
        match entries.last_mut() {
            Some((last, events)) if *last == index => events.push(body),
            Some((last, _)) if *last > index => return Err(MetadataFetchError::IndexOutOfOrder),
            _ => entries.push((index, vec![body])),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sakia_metadata::event::MetadataPartitionAssigned;
    use sakia_protocol::ids::{BrokerId, PartitionIndex};

    use super::*;

    fn encoded_event(index: i64) -> MetadataEvent {
        let event = MetadataPartitionAssigned { broker: BrokerId::new(1), partition: PartitionIndex::new(0) };
        MetadataEvent { index, body: Event::from(event).encode().into() }
    }

    #[test]
    fn events_are_grouped_by_metadata_index() {
        let Ok(entries) = decode_entries(&[encoded_event(4), encoded_event(4), encoded_event(7)]) else {
            panic!("the events are valid")
        };
        let counts: Vec<(i64, usize)> = entries.iter().map(|(index, events)| (index.get(), events.len())).collect();
        assert_eq!(counts, [(4, 2), (7, 1)]);
    }

    #[test]
    fn unknown_event_is_fatal_but_out_of_order_index_is_retriable() {
        let unknown = MetadataEvent { index: 4, body: Bytes::from_static(&[200]) };
        assert!(matches!(decode_entries(&[unknown]), Err(MetadataFetchError::Fatal(_))));
        assert!(matches!(
            decode_entries(&[encoded_event(4), encoded_event(3)]),
            Err(MetadataFetchError::IndexOutOfOrder)
        ));
    }
}
