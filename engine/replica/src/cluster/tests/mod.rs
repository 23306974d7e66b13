//! Simulator tests that run a real controller and the real control shards of brokers, with fake data shards that only
//! apply metadata.

mod faults;
pub mod harness;
mod requests;

use sakia_metadata::image::{BrokerImage, BrokerState};
use sakia_protocol::ids::BrokerEpoch;

/// Returns a minimal broker registration in the given state.
pub(crate) fn broker_image(state: BrokerState) -> BrokerImage {
    BrokerImage::new(BrokerEpoch::new(1), state)
}
