//! Tests of groups, transactions and their internal topics.

pub mod consumer_groups;
pub mod coordinator_load;
pub mod group_lag;
pub mod internal_topic_retention;
pub mod read_committed;
pub mod share_groups;
pub mod txn_scenarios;
