//! What the console, the `sakia` commands and the benchmark reports say about a cluster.
//!
//! The crate performs no I/O and reads no clock. Its callers send the requests, and pass in the responses. They differ
//! only in how they present the results.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | [`health`] | Finds failures, and derives the verdict on the cluster from them. |
//! | [`advice`] | Finds settings that cost throughput, money or durability. |
//! | [`bill`] | Adds up the costs, and compares them with those of direct replication. |
//! | [`planner`] | Plans the reassignments that balance a cluster, empty a broker or resize a topic. |
//! | [`metadata`] | Holds the brokers, topics and partitions that a user may see. |
//! | [`topology`], [`replicas`], [`lag`] | Summarize brokers, the logs of partitions, and the offsets of groups. |
//! | [`transactions`] | Says which transactions are open. |
//! | [`mirror`] | Summarizes the lag and the errors of mirrored topics. |
//! | [`metrics`] | Merges the metrics of the brokers into rates and quantiles. |
//! | [`format`](mod@format), [`parse`] | Write and read quantities with units. |
//! | [`chart`] | Draws charts as SVG. |

pub mod advice;
pub mod bill;
pub mod chart;
pub mod command;
pub mod format;
pub mod health;
pub mod lag;
pub mod metadata;
pub mod metrics;
pub mod mirror;
pub mod parse;
pub mod planner;
pub mod replicas;
pub mod topology;
pub mod transactions;
