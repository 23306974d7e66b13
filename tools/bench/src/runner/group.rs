//! Keeps a benchmark from joining an application's consumer group, whose offsets it would overwrite.

use std::time::Duration;

use sakia_client::{Bootstrap, Client, ClientError, ClusterClient, share_groups};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::SHARE;

use super::CLEANUP_FAILED;
use crate::error::BenchError;

/// How long a cluster may take to create its offsets topic or to load a group.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(30);

/// A consumer group that was unused before the run. It is deleted when this is dropped.
pub(super) struct Group {
    /// `None` after the deletion.
    name: Option<String>,
    bootstrap: Bootstrap,
}

impl Group {
    /// Fails if the group has members or committed offsets.
    pub(super) fn claim(bootstrap: &Bootstrap, name: &str) -> Result<Self, BenchError> {
        let (members, partitions) = on_coordinator(bootstrap, name, |coordinator| {
            let found = coordinator.describe_group(name)?;
            let members = found.as_ref().map_or(0, |group| group.members.len());
            let partitions: Vec<_> = if found.is_some_and(|group| group.group_type == SHARE) {
                share_groups::offsets(coordinator, name)?.into_keys().collect()
            } else {
                coordinator.committed_offsets(name)?.into_keys().collect()
            };
            Ok((members, partitions))
        })?;
        let usage = match partitions.first() {
            _ if members > 0 => "active members".to_owned(),
            Some((topic, _)) => format!("committed offsets for topic {topic}"),
            None => return Ok(Self { name: Some(name.to_owned()), bootstrap: bootstrap.clone() }),
        };
        Err(BenchError::invalid(format!(
            "group {name} has {usage}, and the benchmark would disturb the application that uses it; give --group an \
             unused name"
        )))
    }

    /// Deletes the group with its offsets. The error is a warning for the user.
    pub(super) fn delete(&mut self) -> Result<(), String> {
        let Some(name) = self.name.take() else { return Ok(()) };
        let deleted = on_coordinator(&self.bootstrap, &name, |coordinator| match coordinator.delete_group(&name) {
            Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => Ok(()),
            result => result,
        });
        deleted.map_err(|error| format!("{CLEANUP_FAILED} the benchmark's group ({error}). Use another --group next."))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Err(warning) = self.delete() {
            eprintln!("{warning}");
        }
    }
}

/// Runs an operation on a group's coordinator, and repeats it while the coordinator is starting or moving.
fn on_coordinator<T>(
    bootstrap: &Bootstrap,
    group: &str,
    operation: impl Fn(&mut Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    ClusterClient::connect(bootstrap, COORDINATOR_TIMEOUT)?.on_coordinator(group, operation)
}
