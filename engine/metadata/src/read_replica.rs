//! Identifies read replicas, which are brokers that serve consumers in their zone without being assigned any partition.
//!
//! A broker declares this role as a feature in its registration. The controller never assigns it a replica, so it is
//! never in an ISR and never leads.

use std::collections::BTreeMap;

use crate::image::FeatureRange;

/// The feature that marks a broker's registration as a read replica.
pub const READ_REPLICA_FEATURE: &str = "sakia.read.replica";

pub fn is_read_replica(features: &BTreeMap<String, FeatureRange>) -> bool {
    features.contains_key(READ_REPLICA_FEATURE)
}
