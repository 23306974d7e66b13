//! Keeps a benchmark from joining an application's consumer group, whose offsets it would overwrite.

use std::thread;
use std::time::{Duration, Instant};

use sakia_client::{Bootstrap, Client, ClientError, check};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::delete_groups::DeleteGroupsRequest;

use crate::error::BenchError;

/// How long a cluster may take to create its offsets topic or to load a group.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A consumer group that was unused before the run. It is deleted when this is dropped.
pub(super) struct Group {
    /// `None` after the deletion.
    name: Option<String>,
    bootstrap: Bootstrap,
}

impl Group {
    /// Fails if the group has members or committed offsets.
    pub(super) fn claim(bootstrap: &Bootstrap, name: &str) -> Result<Self, BenchError> {
        let (members, offsets) = on_coordinator(bootstrap, name, |coordinator| {
            let members = coordinator.describe_group(name)?.map_or(0, |group| group.members.len());
            Ok((members, coordinator.committed_offsets(name)?))
        })?;
        let usage = match offsets.keys().next() {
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
        let request = DeleteGroupsRequest { groups_names: vec![name.clone()] };
        let deleted = on_coordinator(&self.bootstrap, &name, |coordinator| {
            let results = coordinator.call(&request)?.results;
            results.iter().try_for_each(|result| check_unless_absent(result.error_code, &name))
        });
        deleted.map_err(|error| format!("Failed to delete the benchmark's group ({error}). Use another --group next."))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Err(warning) = self.delete() {
            eprintln!("{warning}");
        }
    }
}

fn check_unless_absent(code: i16, group: &str) -> Result<(), ClientError> {
    if code == ErrorCode::GroupIdNotFound.code() { Ok(()) } else { check(code, &format!("group {group}"), None) }
}

/// Runs an operation on a group's coordinator, and repeats it while the coordinator is starting or moving.
fn on_coordinator<T>(
    bootstrap: &Bootstrap,
    group: &str,
    operation: impl Fn(&mut Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let (mut client, started) = (bootstrap.connect()?, Instant::now());
    loop {
        let result = client.find_coordinator(group).and_then(|address| operation(&mut client.connect_to(&address)?));
        let is_transient = matches!(
            result.as_ref().err().and_then(ClientError::code),
            Some(ErrorCode::CoordinatorNotAvailable | ErrorCode::CoordinatorLoadInProgress | ErrorCode::NotCoordinator)
        );
        if !is_transient || started.elapsed() >= COORDINATOR_TIMEOUT {
            return result;
        }
        thread::sleep(RETRY_BACKOFF);
    }
}
