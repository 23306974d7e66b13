//! Tests of the io_uring, epoll and simulated drivers.

mod conformance;
mod process;
mod shutdown;
mod sim_faults;
mod sim_world;
mod stress;
