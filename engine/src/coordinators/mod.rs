//! Hosts the coordinators of the internal partitions that a shard leads.
//!
//! The coordinators are state machines in [`sakia_coordinator`] that perform no I/O. `runtime` loads them, passes
//! requests and timer events to them and applies the effects that they return. It is generic over a
//! `CoordinatorHost`, which has what is specific to one kind of coordinator.

pub mod group;
mod loading;
pub mod metrics;
mod runtime;
mod writer;

pub use runtime::CoordinatorRequest;
