//! The clients of a scenario. `producer`, `consumer` and `fleet` are the main workload, and report their results to
//! [`History`](crate::checkers::history::History). The other modules add load of one feature each.

pub mod ack_switches;
pub mod consumer;
pub mod elections;
pub mod fleet;
pub mod greedy_clients;
pub mod group_workload;
pub mod lag_queries;
pub mod mirror;
pub mod odd_timestamps;
pub mod offset_commits;
pub mod producer;
pub mod relays;
pub mod shard_moves;
pub mod share_workload;
pub mod streams_workload;
pub mod topic_churn;
pub mod topic_creator;
pub mod txn_workload;
