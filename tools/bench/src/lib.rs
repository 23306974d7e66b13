//! `sakia bench`: load generation and measurement for any Kafka-protocol cluster.
//!
//! - [`cli`] is the command line. With `settings`, it turns options and workload files into a [`workload::Workload`].
//! - [`run`] takes a workload through its phases and returns a [`result::RunResult`]. `perf` calls it directly.
//! - [`load`] runs the producers and consumers, on threads of its own.
//! - [`compare`] lets several clusters take turns, and [`repeats`] gives the medians and ranges of their runs.
//! - [`report`] compares results in an HTML page.
//! - [`sweep`] finds the highest rates of brokers with different settings, and calibrates a host for sizing.
//! - [`local`] runs nodes on this machine, for the sweep, `sakia dev` and `perf`.
//! - [`interrupt`] lets a signal end a run early.
//! - `direct` reads topics from the bucket instead of the brokers.

pub mod cli;
pub mod compare;
pub mod cpu_time;
mod direct;
pub mod error;
pub mod executor;
pub mod interrupt;
pub mod load;
pub mod local;
pub mod repeats;
pub mod report;
pub mod result;
mod runner;
mod settings;
pub mod sweep;
mod units;
pub mod workload;

pub use runner::{RunOptions, run};
