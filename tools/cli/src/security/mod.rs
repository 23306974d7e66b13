//! The commands that manage who may use a cluster, and how much: `sakia user`, `sakia acl` and `sakia quota`.
//!
//! They send only Kafka's admin requests, so they work against Apache Kafka too.

pub(crate) mod acl;
pub(crate) mod quota;
pub(crate) mod user;
pub(crate) mod visibility;
