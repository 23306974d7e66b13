//! Chooses the relays of a partition whose topic uses them (docs/design/relay.md).
//!
//! The choice depends only on the image, so the controller and all brokers agree on it.

use sakia_protocol::ids::BrokerId;

use crate::image::{Image, PartitionImage, WalAck};

/// The name of the topic and broker key that enables relays.
pub const RELAY_ENABLE: &str = "remote.wal.relay.enable";

/// The feature with which a broker registers if its `server.properties` enables relays.
pub const RELAY_DEFAULT_FEATURE: &str = "sakia.relay.default";

/// Returns the relay of a partition for the clients in `zone`, which is the follower there that has been in sync for
/// the longest time. A follower that rejoins the ISR therefore does not take the role back.
///
/// The leader's own zone has none. Neither has a partition in object mode, whose followers may lack committed records
/// and so cannot tell a consumer that its offset is out of range.
pub fn relay_in_zone(image: &Image, partition: &PartitionImage, zone: &str) -> Option<BrokerId> {
    if partition.wal_ack != WalAck::Replica || zone_of(image, partition.leader?)? == zone {
        return None;
    }
    partition.isr.iter().map(|member| member.broker).find(|id| zone_of(image, *id) == Some(zone))
}

/// Returns whether `broker` is the relay of a partition for its own zone.
pub fn is_relay(image: &Image, partition: &PartitionImage, broker: BrokerId) -> bool {
    zone_of(image, broker).and_then(|zone| relay_in_zone(image, partition, zone)) == Some(broker)
}

/// Returns the relays of a partition in all zones.
pub fn relays(image: &Image, partition: &PartitionImage) -> impl Iterator<Item = BrokerId> {
    partition.replicas.iter().copied().filter(move |id| is_relay(image, partition, *id))
}

/// Returns whether the clients of `listener` can connect to `relay`. If not, they use the true leader.
pub fn has_listener(image: &Image, relay: BrokerId, listener: &str) -> bool {
    image.brokers.get(&relay).is_some_and(|broker| broker.listener(listener).is_some())
}

pub fn zone_of(image: &Image, broker: BrokerId) -> Option<&str> {
    image.brokers.get(&broker)?.rack.as_deref()
}
