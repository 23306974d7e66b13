//! Tests of a single controller and of a quorum, in the simulator.

mod node;
mod quorum;
