//! Claims about brokers and their controller together, in the simulated world: real control shards, with shards that only
//! follow the metadata.

mod faults;
pub mod harness;
mod requests;

use std::collections::BTreeMap;

use sakia_metadata::image::{BrokerImage, Standing};
use sakia_protocol::ids::{BrokerEpoch, Uuid};

/// A broker as an image has it, of which nothing else matters.
pub(crate) fn registered(standing: Standing) -> BrokerImage {
    BrokerImage {
        epoch: BrokerEpoch::new(1),
        incarnation: Uuid::ZERO,
        boot_id: Uuid::ZERO,
        log_folders: Vec::new(),
        rack: None,
        listeners: Vec::new(),
        features: BTreeMap::new(),
        standing,
    }
}
