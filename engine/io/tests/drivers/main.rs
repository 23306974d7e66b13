//! Tests of the io_uring driver and the simulated driver. `process.rs` is a separate binary, because it measures and
//! limits the whole process.

mod conformance;
mod sim_faults;
mod sim_world;
mod stress;
