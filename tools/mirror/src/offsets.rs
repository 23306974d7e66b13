//! Copies the committed offsets of consumer groups, with their metadata but without their leader epochs.
//!
//! The epochs of the source mean nothing in the target, and a consumer that finds one above the leader's waits forever.
//! The start offsets of share groups are copied by the same rules.

use std::collections::{BTreeMap, BTreeSet};

use sakia_client::{
    Client, ClientError, ClusterClient, CommittedOffset, CommittedOffsets, GroupResults, PartitionOffsets,
};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::list_groups::ListedGroup;

use crate::position::CopyError;
use crate::share_groups::{self, RepeatedRecords, is_share};
use crate::{Clusters, NamePattern};

/// A commit has only one group and waits for replication, so each coordinator gets several connections.
const COMMIT_CONNECTIONS_MAX: usize = 8;

#[derive(Default)]
pub(crate) struct OffsetSync {
    /// The offsets that each group had in the source when it was last copied.
    copied: BTreeMap<String, PartitionOffsets>,
    /// Whether this is the last pass, after which the source's groups have stopped.
    is_final: bool,
}

/// The outcome of one pass.
#[derive(Default)]
pub struct CopiedGroups {
    /// The groups that have offsets for the partitions.
    pub groups: BTreeSet<String>,
    /// Those of them that have members in the source.
    pub active: BTreeSet<String>,
    /// Those of them that keep a higher offset, because they have committed it in the target or have members there.
    pub ahead: BTreeSet<String>,
    /// What share groups deliver again. Only a promotion finds that out.
    pub repeated: Vec<RepeatedRecords>,
    pub(crate) problems: BTreeSet<String>,
}

impl OffsetSync {
    /// Returns the state for the single pass of a promotion.
    pub(crate) fn for_promotion() -> Self {
        Self { is_final: true, ..Self::default() }
    }

    /// Copies the offsets for the partitions in `ends`, but none beyond those ends.
    pub(crate) fn run(
        &mut self,
        clusters: &mut Clusters,
        pattern: &NamePattern,
        ends: &PartitionOffsets,
    ) -> CopiedGroups {
        let mut result = CopiedGroups::default();
        if ends.is_empty() {
            return result;
        }
        let mut groups = list_groups(&mut clusters.source, &mut result.problems);
        groups.retain(|name, _| pattern.matches(name));
        if result.problems.is_empty() {
            self.copied.retain(|name, _| groups.contains_key(name));
        }
        let mut errors = BTreeMap::new();
        // A commit is acknowledged before its offsets become visible, and the last pass must not miss them.
        let mut originals =
            committed(&mut clusters.source, groups.values(), ends, self.is_final, at_source, &mut errors);
        originals.retain(|_, offsets| {
            offsets.retain(|partition, _| ends.contains_key(partition));
            !offsets.is_empty()
        });
        let selected = originals.keys().map(|name| &groups[name]);
        let copies = committed(&mut clusters.target, selected, ends, false, CopyError::at_target, &mut errors);
        let plan = |(group, copies): (String, CommittedOffsets)| {
            let originals = originals.remove(&group).unwrap_or_default();
            let commits = self.next_commits(&group, &originals, &copies, ends);
            (group, GroupOffsets { originals, copies, commits })
        };
        let planned: BTreeMap<String, GroupOffsets> = copies.into_iter().map(plan).collect();
        let mut outcomes = commit(&mut clusters.target, &planned, &groups);
        for (group, offsets) in planned {
            let outcome = outcomes.remove(&group).unwrap_or(Ok(()));
            if let Err(error) = self.on_committed(&groups[&group], offsets, outcome, &mut result) {
                errors.insert(group, error);
            }
        }
        for group in result.groups.iter().filter(|group| self.is_final && is_share(&groups[*group])) {
            match share_groups::repeated_records(&mut clusters.source, group, ends) {
                Ok(repeated) => result.repeated.extend(repeated),
                Err(error) => drop(errors.insert(group.clone(), at_source(&error))),
            }
        }
        let describe = |(group, error)| format!("failed to copy the offsets of group {group}: {error}");
        result.problems.extend(errors.into_iter().map(describe));
        result
    }

    fn next_commits(
        &self,
        group: &str,
        originals: &CommittedOffsets,
        copies: &CommittedOffsets,
        ends: &PartitionOffsets,
    ) -> CommittedOffsets {
        let commits = originals.iter().filter_map(|(partition, original)| {
            let earlier = self.copied.get(group).and_then(|copied| copied.get(partition));
            let may_rewind = self.is_final || earlier.is_some_and(|earlier| original.offset < *earlier);
            Some((partition.clone(), next_commit(original, copies.get(partition), ends[partition], may_rewind)?))
        });
        commits.collect()
    }

    fn on_committed(
        &mut self,
        listed: &ListedGroup,
        GroupOffsets { originals, copies, commits }: GroupOffsets,
        outcome: Result<(), ClientError>,
        result: &mut CopiedGroups,
    ) -> Result<(), CopyError> {
        let group = &listed.group_id;
        let is_behind =
            commits.iter().any(|(key, wanted)| copies.get(key).is_none_or(|copy| copy.offset < wanted.offset));
        let has_members = |code| {
            matches!(code, ErrorCode::UnknownMemberId | ErrorCode::RebalanceInProgress | ErrorCode::NonEmptyGroup)
        };
        let is_refused = match outcome {
            Err(error) if !error.code().is_some_and(has_members) => return Err(CopyError::at_target(&error)),
            // Members matter only if the group is about to need these offsets.
            Err(_) if self.is_final && is_behind => {
                return Err(CopyError::Failed("it has active members in the target; stop them first".to_owned()));
            }
            outcome => outcome.is_err(),
        };
        let is_ahead = originals.iter().any(|(partition, original)| {
            (is_refused || !commits.contains_key(partition))
                && copies.get(partition).is_some_and(|copy| copy.offset > original.offset)
        });
        let is_active = !["", "Empty", "Dead"].contains(&listed.group_state.as_str());
        result.groups.insert(group.clone());
        result.ahead.extend(is_ahead.then(|| group.clone()));
        result.active.extend(is_active.then(|| group.clone()));
        if !is_refused {
            let offsets = originals.into_iter().map(|(partition, original)| (partition, original.offset));
            self.copied.entry(group.clone()).or_default().extend(offsets);
        }
        Ok(())
    }
}

/// The offsets of one group in the source and in the target, and those to commit in the target.
struct GroupOffsets {
    originals: CommittedOffsets,
    copies: CommittedOffsets,
    commits: CommittedOffsets,
}

/// Returns what to commit in the target, if anything. `may_rewind` says whether the source's offset can have been reset.
///
/// An offset with a leader epoch never moves back, because a consumer has committed it in the target.
fn next_commit(
    original: &CommittedOffset,
    copy: Option<&CommittedOffset>,
    end: i64,
    may_rewind: bool,
) -> Option<CommittedOffset> {
    let wanted =
        CommittedOffset { offset: original.offset.min(end), leader_epoch: -1, metadata: original.metadata.clone() };
    let is_needed =
        copy.is_none_or(|copy| copy.offset < wanted.offset || (may_rewind && copy.leader_epoch < 0 && *copy != wanted));
    is_needed.then_some(wanted)
}

/// Returns the offsets of the groups that can be read, and adds the others to `errors`.
fn committed<'a>(
    cluster: &mut ClusterClient,
    groups: impl Iterator<Item = &'a ListedGroup>,
    ends: &PartitionOffsets,
    require_stable: bool,
    convert: fn(&ClientError) -> CopyError,
    errors: &mut BTreeMap<String, CopyError>,
) -> BTreeMap<String, CommittedOffsets> {
    let (shared, others): (Vec<_>, Vec<_>) = groups.partition(|group| is_share(group));
    let [shared, others] = [shared, others].map(|it| Vec::from_iter(it.into_iter().map(|it| it.group_id.as_str())));
    let read = |client: &mut Client, groups: &[&str]| client.committed_offsets_of_groups(groups, require_stable);
    let mut results = cluster.on_coordinators(&others, 1, read);
    results.extend(on_each_group(cluster, &shared, |client, group| share_groups::start_offsets(client, group, ends)));
    let mut offsets = BTreeMap::new();
    for (group, result) in results {
        match result {
            Err(error) if error.code() != Some(ErrorCode::GroupIdNotFound) => {
                drop(errors.insert(group, convert(&error)))
            }
            result => drop(offsets.insert(group, result.unwrap_or_default())),
        }
    }
    offsets
}

fn at_source(error: &ClientError) -> CopyError {
    if error.code() == Some(ErrorCode::UnstableOffsetCommit) {
        let message = "a transaction with its offsets is unfinished in the source; retry when it has ended";
        return CopyError::Failed(message.to_owned());
    }
    CopyError::at_source(error)
}

/// Returns the outcome for each group that has anything to commit.
fn commit(
    target: &mut ClusterClient,
    planned: &BTreeMap<String, GroupOffsets>,
    listed: &BTreeMap<String, ListedGroup>,
) -> GroupResults<()> {
    let changed = planned.iter().filter(|(_, offsets)| !offsets.commits.is_empty());
    let groups = Vec::from_iter(changed.map(|(group, _)| group.as_str()));
    on_each_group(target, &groups, |client, group| {
        let commit = if is_share(&listed[group]) { share_groups::reset } else { Client::commit_offsets_with_metadata };
        commit(client, group, &planned[group].commits)
    })
}

/// Sends a request that has only one group to the coordinator of each.
fn on_each_group<T: Send>(
    cluster: &mut ClusterClient,
    groups: &[&str],
    request: impl Fn(&mut Client, &str) -> Result<T, ClientError> + Sync,
) -> GroupResults<T> {
    cluster.on_coordinators(groups, COMMIT_CONNECTIONS_MAX, |client, groups| {
        let mut results = GroupResults::new();
        for &group in groups {
            match request(client, group) {
                Err(error) if error.is_connection_failure() => return Err(error),
                result => results.insert(group.to_owned(), result),
            };
        }
        Ok(results)
    })
}

/// Lists the groups of all brokers that respond.
pub(crate) fn list_groups(
    source: &mut ClusterClient,
    problems: &mut BTreeSet<String>,
) -> BTreeMap<String, ListedGroup> {
    let lists = match source.on_each_broker(|_, client| client.list_groups()) {
        Ok(lists) => lists.into_values().collect(),
        Err(error) => vec![Err(error)],
    };
    let mut groups = BTreeMap::new();
    for list in lists {
        match list {
            Ok(listed) => groups.extend(listed.into_iter().map(|group| (group.group_id.clone(), group))),
            Err(error) => {
                problems.insert(format!("failed to list the groups of the source: {error}"));
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: i64, leader_epoch: i32) -> CommittedOffset {
        CommittedOffset { offset, leader_epoch, metadata: "stream time".to_owned() }
    }

    #[test]
    fn offset_loses_its_epoch_and_stays_within_the_copy() {
        assert_eq!(next_commit(&at(50, 9), None, 100, true), Some(at(50, -1)));
        assert_eq!(next_commit(&at(50, 9), None, 20, true), Some(at(20, -1)));
        assert_eq!(next_commit(&at(50, 9), Some(&at(20, -1)), 100, false), Some(at(50, -1)));
        assert_eq!(next_commit(&at(50, 9), Some(&at(50, -1)), 100, true), None);
    }

    #[test]
    fn reset_is_followed_but_a_group_that_may_rewind_is_not_rewound() {
        assert_eq!(next_commit(&at(10, 9), Some(&at(50, -1)), 100, true), Some(at(10, -1)));
        assert_eq!(next_commit(&at(10, 9), Some(&at(50, -1)), 100, false), None);
        assert_eq!(next_commit(&at(10, 9), Some(&at(50, 0)), 100, true), None);
    }
}
