//! The simulated cluster, its clients, and the scenarios that run on them.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `cluster` | Starts, stops and crashes brokers and controllers. |
//! | `client`, `txn_client` | A minimal Kafka client, and a transactional producer on top of it. |
//! | `client_config` | Varies the settings of producers and consumers. |
//! | `scenario` | Runs a workload with a timeline of faults. |
//! | `generator`, `scenario_builder` | Build a scenario from a seed, or by hand. |
//! | `large_scenarios` | Builds a scenario with the size or the age of a real cluster. |
//! | `path_steps` | Aligns a fault with a step of the write path. |
//! | `stored_log` | Reads a replica's log from its simulated disk. |
//! | `trace` | Prints or captures log output. |

pub mod client;
pub mod client_config;
pub mod cluster;
pub mod generator;
pub mod large_scenarios;
pub mod open_transaction;
pub mod path_steps;
pub mod scenario;
pub mod scenario_builder;
pub mod share_client;
pub mod stored_log;
pub mod trace;
pub mod txn_client;

use std::time::Duration;

pub const MS: Duration = Duration::from_millis(1);
pub const SECOND: Duration = Duration::from_secs(1);
pub const MINUTE: Duration = Duration::from_mins(1);
pub const HOUR: Duration = Duration::from_hours(1);
