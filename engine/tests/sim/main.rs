//! The product under the simulator: real broker and controller code, several machines, a bucket and clients in one thread,
//! under a seed, in virtual time (DESIGN 9, 13).
//!
//! Reading order: `cluster` (machines and processes), `kafka` (a client's view of a cluster), `history` (what clients were
//! told, and the invariants that can be checked at once), `witness` (the disks at that moment), `confirmed` (the bucket then, and in the end), `prefixes` (the disks all the time),
//! `producer`, `consumer`, `churn`, `commits`, `creations`, `elections`, `ack_switches`, `checks` (the invariants of a cluster at rest), `path_steps` (where a batch is on its way), `scenario` (what happens in a run),
//! `draw` (what a seed chooses), `steered` (what a test chooses), then the tests: `smoke`, `seeds`, `places`, `recovery`,
//! `liveness`, `objects`, `taken_over`, `dead_streams`, `matrix`, `incarnations`, `moves`, `behind`, `uneven`, `controllers`, `clocks`, `damage`, `announced`, `direct`, `deletions`, `drained`, `read_replicas`, `control`, `memory`, `tier`, `tier_events`, `tier_steps`, `prepared`, `cold_reads`; and `planted`, which shows that the checks see what they are for.
//!
//! `SAKIA_SIM_SEEDS=500 SAKIA_SIM_START=1000 cargo test --release -p sakia-engine --test sim seeds` runs other seeds;
//! `SAKIA_SIM_SEED=1234` one of them, with a line for everything that happens.

mod ack_switches;
mod announced;
mod behind;
mod checks;
mod churn;
mod clocks;
mod cluster;
mod cold_reads;
mod commits;
mod confirmed;
mod consumer;
mod control;
mod controllers;
mod creations;
mod damage;
mod dead_streams;
mod deletions;
mod direct;
mod drained;
mod draw;
mod elections;
mod history;
mod holes;
mod incarnations;
mod internal_topic_retention;
mod kafka;
mod liveness;
mod lost;
mod matrix;
mod memory;
mod moves;
mod objects;
mod path_steps;
mod places;
#[cfg(feature = "planted")]
mod planted;
mod prefixes;
mod prepared;
mod producer;
mod read_replicas;
mod recovery;
mod scenario;
mod seeds;
mod smoke;
mod steered;
mod switching;
mod taken_over;
mod tier;
mod tier_events;
mod tier_metadata_durability;
mod tier_steps;
mod trace;
mod uneven;
mod witness;
