//! Simulator tests that run a real controller and the real control shards of brokers, with fake data shards that only
//! apply metadata.

mod faults;
pub mod harness;
mod requests;

use std::collections::BTreeMap;

use sakia_metadata::image::{BrokerImage, BrokerState};
use sakia_protocol::ids::{BrokerEpoch, Uuid};

/// Returns a minimal broker registration in the given state.
pub(crate) fn broker_image(state: BrokerState) -> BrokerImage {
    BrokerImage {
        epoch: BrokerEpoch::new(1),
        incarnation: Uuid::ZERO,
        boot_id: Uuid::ZERO,
        log_dirs: Vec::new(),
        rack: None,
        listeners: Vec::new(),
        features: BTreeMap::new(),
        state,
    }
}
