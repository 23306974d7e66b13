//! Identifies read replicas, which are brokers that serve consumers in their zone without being assigned any partition.
//!
//! A broker declares this role as a feature in its registration. The controller never assigns it a replica, so it is
//! never in an ISR and never leads.

use std::collections::BTreeMap;

use sakia_protocol::ids::BrokerId;

use crate::image::{BrokerImage, FeatureRange, Image};

/// The feature that marks a broker's registration as a read replica.
pub const READ_REPLICA_FEATURE: &str = "sakia.read.replica";

/// Returns whether the features mark a read replica.
pub fn is_read_replica(features: &BTreeMap<String, FeatureRange>) -> bool {
    features.contains_key(READ_REPLICA_FEATURE)
}

impl BrokerImage {
    /// Returns whether the broker is a read replica, which is never assigned partitions.
    #[must_use]
    pub fn is_read_replica(&self) -> bool {
        is_read_replica(&self.features)
    }
}

impl Image {
    /// Returns the active read replicas, ordered by ID.
    pub fn read_replicas(&self) -> impl Iterator<Item = BrokerId> {
        let active = self.brokers.iter().filter(|(_, broker)| broker.is_active() && broker.is_read_replica());
        active.map(|(id, _)| *id)
    }
}
