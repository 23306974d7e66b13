//! The Kafka client that the admin commands and the benchmark share. It works against any Kafka-protocol cluster.
//!
//! - [`Connector`] holds the TLS and SASL settings from Kafka's client properties, and opens every connection.
//! - [`Client`] is a blocking connection to one broker with one request in flight. Besides [`Client::call`], it has
//!   methods for the usual administrative requests.
//! - [`ClusterClient`] routes requests to leaders and coordinators, and retries them. [`Producer`] and [`Consumer`] use
//!   it to write and read records.
//! - The protocol itself is in [`sakia_protocol::client`], which performs no I/O. The load generator drives it on its
//!   own sockets, with the same [`Connector`].
//! - [`transactions`] lists and aborts transactions, and [`share_groups`] reads and changes start offsets.
//! - [`metrics`] collects the metrics of Sakia's brokers through their Kafka listeners. [`Scraper`] uses HTTP instead.
//!
//! Every [`ClientError`] is one line that can be shown to the user.
//!
//! # Example
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use sakia_client::{Bootstrap, ClusterClient};
//!
//! let bootstrap = Bootstrap { addresses: vec!["localhost:9092".parse()?], ..Bootstrap::default() };
//! let mut cluster = ClusterClient::connect(&bootstrap, Duration::from_secs(30))?;
//! println!("{} partitions", cluster.partitions(&["orders".to_owned()])?.len());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod address;
mod admin;
mod cluster;
mod connection;
mod connector;
mod consumer;
mod error;
pub mod metrics;
mod offsets;
mod producer;
mod routing;
mod sasl;
mod scraper;
mod security;
pub mod share_groups;
#[cfg(test)]
mod test_broker;
mod tls;
pub mod transactions;

pub use address::BrokerAddress;
pub use admin::{
    ElectionResults, ElectionType, NewReassignment, NewTopic, OngoingReassignment, PartitionOffsets, TopicConfigs,
};
pub use cluster::{BrokerResults, ClusterClient, PartitionResponses, PartitionResults};
pub use connection::Client;
pub use connector::{Bootstrap, Connector};
pub use consumer::{Consumer, ConsumerEnd};
pub use error::{ClientError, check};
pub use offsets::{CommittedOffset, CommittedOffsets, GroupResults, commit_request};
pub use producer::{Producer, ProducerRecord, UnwrittenRecords, WrittenRecords};
pub use routing::{Leader, TopicPartition, group_by_topic, partition_name, topic_names};
pub use sakia_protocol::client::{GroupDescription, MemberDescription};
pub use sakia_protocol::fetch_view::Isolation;
pub use sakia_protocol::produce_view::Acks;
pub use sasl::{SaslCredentials, TokenSupplier, renewal_time, secure_random};
pub use scraper::{PageUrl, Scraper};
pub use security::{ClientQuotaEntity, ScramUsers};
pub use transactions::OpenTransaction;
