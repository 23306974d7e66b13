//! Chooses the broker that Metadata names as the leader for a client whose zone is known. It performs no I/O.
//!
//! Every broker makes the same choice from the same image, so a client does not change relays when it asks another one.

use sakia_metadata::Image;
use sakia_metadata::image::{BrokerImage, PartitionImage};
use sakia_protocol::ids::{BrokerId, TopicIdPartition};

/// The brokers that can relay for the clients of one zone and listener.
pub struct ZoneRelays {
    /// In ascending order.
    brokers: Vec<BrokerId>,
}

impl ZoneRelays {
    pub fn new(image: &Image, zone: &str, listener: &str) -> Self {
        let is_suitable = |broker: &BrokerImage| {
            broker.rack.as_deref() == Some(zone) && can_relay(broker) && broker.listener(listener).is_some()
        };
        let brokers = image.brokers.iter().filter(|(_, broker)| is_suitable(broker)).map(|(id, _)| *id);
        Self { brokers: brokers.collect() }
    }

    /// Returns the relay for a partition, or `None` if the client should use the true leader.
    ///
    /// An in-sync replica is preferred, because it can serve consumers itself. A replica that is out of sync is never
    /// chosen, because it may be unable to reach the leader. The partitions take turns among the other brokers.
    pub fn choose(&self, image: &Image, key: &TopicIdPartition, partition: &PartitionImage) -> Option<BrokerId> {
        let zone_of = |broker: &BrokerId| image.brokers.get(broker)?.rack.as_deref();
        if zone_of(&partition.leader?)? == zone_of(self.brokers.first()?)? {
            return None;
        }
        let in_sync = partition.replicas.iter().find(|id| self.brokers.contains(id) && partition.in_isr(**id));
        if let Some(replica) = in_sync {
            return Some(*replica);
        }
        let turn = (usize::from(key.topic_id.as_bytes()[0]) + key.partition.index()) % self.brokers.len();
        let (before, after) = self.brokers.split_at(turn);
        after.iter().chain(before).find(|id| !partition.replicas.contains(id)).copied()
    }
}

/// A read replica cannot relay, because it may have no permission to write to the bucket.
pub(super) fn can_relay(broker: &BrokerImage) -> bool {
    broker.is_active() && !broker.is_read_replica()
}

/// Returns whether a client ID is that of an admin client, which sees the true leaders.
///
/// The Java client calls itself `adminclient-N`, and Kafka Streams and Connect append `-admin` to their own IDs.
pub fn is_admin_client(client_id: &str) -> bool {
    client_id.starts_with("adminclient")
        || client_id.ends_with("-admin")
        || ["sakia-tool", "sakia-console", "sakia-selftest"].contains(&client_id)
}
