//! Collects a shard's counts by connection and topic until it publishes them.
//!
//! All shards share the series of single clients, so a shard updates them once a second instead of with each request.

use std::cell::RefCell;
use std::collections::BTreeMap;

use sakia_io::yield_now;
use sakia_metrics::label_value;
use sakia_network::connection::Request;
use sakia_protocol::ids::TopicId;
use sakia_replica::metrics::client_series::ClientKey;
use sakia_replica::shard::MetadataCache;

/// The maximum number of pairs of connection and topic whose counts a shard collects between two publications. The
/// counts of further pairs are added to `__other__`.
const PENDING_MAX: usize = 16_384;

/// The key of those further pairs. No topic has this ID.
const OVERFLOW: (u64, TopicId) = (0, TopicId::ZERO);

/// The number of pairs that a shard publishes before it yields to its other tasks.
const PENDING_PER_YIELD: usize = 32;

/// To whom pending counts belong.
pub(super) enum CountsOwner {
    Client(ClientKey),
    DeletedTopic,
    /// All pairs beyond [`PENDING_MAX`].
    Overflow,
}

struct PendingEntry<C> {
    principal: Box<str>,
    client_id: Box<str>,
    counts: C,
}

/// The unpublished counts of type `C`, by connection ID and topic.
#[derive(Default)]
pub(super) struct PendingCounts<C>(RefCell<BTreeMap<(u64, TopicId), PendingEntry<C>>>);

impl<C: Default> PendingCounts<C> {
    /// Updates the counts of the connection of `request` in `topic`.
    pub(super) fn update(&self, request: &Request, topic: TopicId, update: impl FnOnce(&mut C)) {
        let mut entries = self.0.borrow_mut();
        let mut key = (request.connection_id, topic);
        if entries.len() >= PENDING_MAX && !entries.contains_key(&key) {
            key = OVERFLOW;
        }
        let label = |name: Option<&str>| label_value(name.map(str::as_bytes)).into();
        let entry = entries.entry(key).or_insert_with(|| PendingEntry {
            principal: label(Some(request.principal.as_str())),
            client_id: label(request.client_id.as_deref()),
            counts: C::default(),
        });
        update(&mut entry.counts);
    }

    /// Removes all counts, and passes each to `publish`.
    pub(super) async fn drain(&self, metadata: &MetadataCache, mut publish: impl FnMut(CountsOwner, C)) {
        for (count, (key, entry)) in (1..).zip(self.0.take()) {
            let owner = match metadata.topic_name(&key.1) {
                Some(topic) => CountsOwner::Client([entry.principal, entry.client_id, topic.into()]),
                None if key == OVERFLOW => CountsOwner::Overflow,
                None => CountsOwner::DeletedTopic,
            };
            publish(owner, entry.counts);
            if count % PENDING_PER_YIELD == 0 {
                yield_now().await;
            }
        }
    }
}
