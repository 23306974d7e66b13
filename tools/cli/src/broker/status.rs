//! What a running broker reports about itself.

use std::collections::BTreeMap;
use std::fmt;

use sakia_admin::metadata::READ_REPLICA;
use sakia_client::{Client, ClientError, TopicPartition};
use sakia_metadata::cordon::{CORDONED_LOG_DIRS, covers_all_log_dirs};
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsResult;

const REMOTE_WAL: &str = "remote.log.wal.storage.system.enable";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BrokerState {
    Active,
    Cordoned,
    /// The broker is in maintenance mode, and may also be cordoned.
    Maintenance,
    ReadReplica,
    /// The broker is not fenced, but cannot be reached.
    Unresponsive,
    Fenced,
    /// The broker is not registered, but replicas are still assigned to its ID.
    Unregistered,
}

impl fmt::Display for BrokerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Maintenance => "maintenance",
            Self::ReadReplica => "read replica",
            Self::Unresponsive => "unresponsive",
            Self::Fenced => "fenced",
            Self::Unregistered => "unregistered",
        })
    }
}

pub(crate) struct BrokerDescription {
    pub state: BrokerState,
    pub has_remote_wal: bool,
    /// The bytes that each replica occupies on disk.
    pub sizes: BTreeMap<TopicPartition, u64>,
    pub log_dirs: Vec<DescribeLogDirsResult>,
}

impl BrokerDescription {
    /// Asks the connected broker, whose ID is `id`.
    pub(crate) fn read(id: i32, client: &mut Client) -> Result<Self, ClientError> {
        let configs = client.broker_configs(id, &[READ_REPLICA, MAINTENANCE_MODE, CORDONED_LOG_DIRS, REMOTE_WAL])?;
        let is_true = |key: &str| configs.get(key).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let log_dirs = client.describe_log_dirs(None)?;
        let mut sizes = BTreeMap::new();
        for topic in log_dirs.iter().flat_map(|log_dir| &log_dir.topics) {
            for partition in topic.partitions.iter().filter(|partition| !partition.is_future_key) {
                let size = u64::try_from(partition.partition_size).unwrap_or(0);
                sizes.insert((topic.name.clone(), partition.partition_index), size);
            }
        }
        let state = if is_true(READ_REPLICA) {
            BrokerState::ReadReplica
        } else if is_true(MAINTENANCE_MODE) {
            BrokerState::Maintenance
        } else if configs.get(CORDONED_LOG_DIRS).is_some_and(|value| covers_all_log_dirs(value, log_dirs.len())) {
            BrokerState::Cordoned
        } else {
            BrokerState::Active
        };
        Ok(Self { state, has_remote_wal: is_true(REMOTE_WAL), sizes, log_dirs })
    }
}
