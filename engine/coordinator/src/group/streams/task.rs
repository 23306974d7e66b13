//! Tasks, which are what streams groups assign.

use std::collections::BTreeSet;
use std::sync::Arc;

use sakia_protocol::messages::streams_group_heartbeat::TaskIds;

/// The work of one subtopology on one partition of each of its input topics.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Task {
    pub subtopology: Arc<str>,
    pub partition: i32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TaskKind {
    Stateless,
    /// The task has state stores with changelog topics, so it can have standbys.
    Stateful,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// The member processes the task's input.
    Active,
    /// The member keeps a copy of the task's state by reading its changelog topics.
    Standby,
}

/// The roles of the three lists in which requests and records have tasks. Sakia never assigns warm-up tasks, which are
/// in the last list, and takes them for the standbys that they are to their owner.
pub(super) const LISTED_ROLES: [Role; 3] = [Role::Active, Role::Standby, Role::Standby];

/// A task in one role. The order is that of responses and records: by role, subtopology and partition.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TaskReplica {
    pub role: Role,
    pub task: Task,
}

pub type TaskReplicas = BTreeSet<TaskReplica>;

/// Groups those of the sorted replicas that have a role by subtopology.
pub(crate) fn by_subtopology<'a>(replicas: impl IntoIterator<Item = &'a TaskReplica>, role: Role) -> Vec<TaskIds> {
    let mut lists: Vec<TaskIds> = Vec::new();
    for TaskReplica { task, .. } in replicas.into_iter().filter(|replica| replica.role == role) {
        match lists.last_mut() {
            Some(ids) if *ids.subtopology_id == *task.subtopology => ids.partitions.push(task.partition),
            _ => lists.push(TaskIds { subtopology_id: task.subtopology.to_string(), partitions: vec![task.partition] }),
        }
    }
    lists
}

/// Returns the listed tasks of one subtopology in a role.
pub(crate) fn of_subtopology(ids: &TaskIds, role: Role) -> impl Iterator<Item = TaskReplica> {
    let subtopology: Arc<str> = ids.subtopology_id.as_str().into();
    let tasks = ids.partitions.iter().map(move |&partition| Task { subtopology: subtopology.clone(), partition });
    tasks.map(move |task| TaskReplica { role, task })
}
