//! Faults and operator actions that need preparation or a check of their own. Each module adds its steps to a share of
//! the random scenarios. Simple faults are variants of [`Fault`](crate::harness::scenario::Fault).

pub mod bucket_loss;
pub mod config_changes;
pub mod corruption;
pub mod disk_pressure;
pub mod name_resolution;
pub mod power_outages;
pub mod quorum_changes;
mod real_stores;
pub mod reassignment_faults;
pub mod takeovers;
pub mod unresponsive_brokers;
pub mod volumes;
pub mod zone_loss;
