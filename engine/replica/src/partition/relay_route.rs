//! Decides which batches the leader of a partition accepts from clients in other zones and from their relays (R36).
//!
//! A producer that learns of a new route does not wait for its batches on the old one. Kafka keeps them in order
//! because the old leader rejects them. Here, both routes may end at the same leader, so it accepts the batches of each
//! zone on one route at a time. This module performs no I/O.

use std::sync::Arc;
use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_config::{BrokerConfig, TopicConfig};
use sakia_metadata::Image;
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_metadata::relay::{has_listener, is_relay, relays, zone_of};
use sakia_protocol::ids::{BrokerId, MetadataIndex, TopicIdPartition};

/// How long after the start of a leader epoch even idempotent producers must take the route of their zone. The
/// rejection is what makes a running producer find a new relay before its metadata expires.
const REDIRECT_PERIOD: Duration = Duration::from_secs(5);

/// Returns whether the clients of a topic use relays.
pub fn uses_relays(broker: &BrokerConfig, topic: &str, config: &TopicConfig) -> bool {
    config.wal_relay && config.wal_ack == WalAck::Replica && broker.wal.enabled && !is_internal(topic)
}

/// Returns the leader of a partition of a topic that uses relays, if `broker` is the relay of its zone.
pub fn remote_leader(image: &Image, key: &TopicIdPartition, broker: BrokerId) -> Option<BrokerId> {
    let partition = image.partition(key)?;
    partition.leader.filter(|leader| is_relay(image, partition, broker) && image.is_live(*leader))
}

/// The origin of a relayed request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RelayStamp {
    pub relay: BrokerId,
    /// The metadata that the relay had applied when it read the request.
    pub metadata_index: MetadataIndex,
}

/// How a produce request has reached the leader from another zone.
#[derive(Debug)]
pub enum ProduceRoute {
    Direct {
        zone: Arc<str>,
        listener: String,
    },
    Relayed {
        /// The client's zone according to the leader, which may have newer address ranges than the relay.
        zone: Option<Arc<str>>,
        stamp: RelayStamp,
    },
}

/// The relays of a partition as its leader knows them.
#[derive(Default)]
pub(crate) struct RelayFence {
    /// Each relay with the metadata index since which it has been one.
    granted: Vec<RelayStamp>,
    redirects_until: Duration,
}

impl RelayFence {
    pub(super) fn begin_leader_epoch(&mut self, now: Duration) {
        self.redirects_until = now + REDIRECT_PERIOD;
    }

    /// Applies the metadata at `index`. `partition` is `None` if its topic does not use relays.
    pub(super) fn update(&mut self, image: &Image, index: MetadataIndex, partition: Option<&PartitionImage>) {
        let Some(partition) = partition else { return self.granted.clear() };
        self.granted.retain(|granted| is_relay(image, partition, granted.relay));
        for relay in relays(image, partition) {
            if self.granted.iter().all(|granted| granted.relay != relay) {
                self.granted.push(RelayStamp { relay, metadata_index: index });
            }
        }
    }

    pub(super) fn has_relays(&self) -> bool {
        !self.granted.is_empty()
    }

    /// Returns whether `route` is the current one of its zone.
    pub(crate) fn admits(&self, image: &Image, route: &ProduceRoute) -> bool {
        match route {
            ProduceRoute::Direct { zone, listener } => {
                let granted = self.granted.iter().find(|granted| zone_of(image, granted.relay) == Some(&**zone));
                granted.is_none_or(|granted| !has_listener(image, granted.relay, listener))
            }
            ProduceRoute::Relayed { zone, stamp } => {
                self.is_current(*stamp) && zone_of(image, stamp.relay) == zone.as_deref()
            }
        }
    }

    /// Like [`Self::admits`], for a batch that its sequence number keeps in order. Its client's zone does not matter,
    /// so it is accepted even if the brokers disagree about that.
    pub(crate) fn admits_sequenced(&self, route: &ProduceRoute, now: Duration) -> bool {
        now >= self.redirects_until
            && match route {
                ProduceRoute::Direct { .. } => true,
                ProduceRoute::Relayed { stamp, .. } => self.is_current(*stamp),
            }
    }

    /// Returns whether the sender of a request has been a relay ever since it read the request. It may have lost that
    /// role and regained it while the request was held up.
    fn is_current(&self, stamp: RelayStamp) -> bool {
        self.granted.iter().any(|it| it.relay == stamp.relay && it.metadata_index <= stamp.metadata_index)
    }
}
