//! The client side of an incremental fetch session (KIP-227).

use sakia_protocol::api::next_session_epoch;
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};

use crate::load::cluster::PartitionTable;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FetchTarget {
    pub partition: usize,
    pub offset: i64,
    pub leader_epoch: i32,
}

/// Returns the target of a partition. `targets` must be sorted by partition.
pub(super) fn find_target(targets: &[FetchTarget], partition: usize) -> Option<&FetchTarget> {
    targets.binary_search_by_key(&partition, |target| target.partition).ok().map(|position| &targets[position])
}

/// The default value has no session, and asks for one with its next request.
#[derive(Default)]
pub(super) struct FetchSession {
    id: i32,
    epoch: i32,
    /// The partitions as the broker knows them, in ascending order.
    known: Vec<FetchTarget>,
    full_requests: usize,
}

impl FetchSession {
    /// Returns a request for `targets`, which are in ascending order and not empty. Only the session and the partitions
    /// are filled in.
    pub(super) fn request(&self, targets: &[FetchTarget], table: &PartitionTable, max_bytes: i32) -> FetchRequest {
        let is_changed = |target: &&FetchTarget| find_target(&self.known, target.partition) != Some(*target);
        let mut changed: Vec<_> = targets.iter().filter(is_changed).collect();
        if self.id == 0 {
            // A broker fills a response in the order of the request, so the last partitions could starve.
            changed.rotate_left(self.full_requests % targets.len());
        }
        let fetch = |target: &&FetchTarget| FetchPartition {
            partition: table.locate(target.partition).1,
            current_leader_epoch: target.leader_epoch,
            fetch_offset: target.offset,
            partition_max_bytes: max_bytes,
            ..Default::default()
        };
        let topics = table.by_topic(&changed, |target| target.partition).map(|(topic, targets)| FetchTopic {
            topic: topic.to_owned(),
            partitions: targets.iter().map(fetch).collect(),
            ..Default::default()
        });
        let known = self.known.iter().map(|target| target.partition);
        let removed: Vec<_> = known.filter(|partition| find_target(targets, *partition).is_none()).collect();
        let forgotten = table.by_topic(&removed, |partition| *partition).map(|(topic, partitions)| ForgottenTopic {
            topic: topic.to_owned(),
            partitions: partitions.iter().map(|partition| table.locate(*partition).1).collect(),
            ..Default::default()
        });
        FetchRequest {
            session_id: self.id,
            session_epoch: self.epoch,
            topics: topics.collect(),
            forgotten_topics_data: forgotten.collect(),
            ..Default::default()
        }
    }

    /// Applies a successful response to the request for `targets`.
    pub(super) fn advance(&mut self, session_id: i32, targets: Vec<FetchTarget>) {
        if session_id == 0 {
            *self = Self { full_requests: self.full_requests + 1, ..Self::default() };
        } else {
            self.id = session_id;
            self.epoch = next_session_epoch(self.epoch);
            self.known = targets;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(offsets: &[(usize, i64)]) -> Vec<FetchTarget> {
        offsets.iter().map(|&(partition, offset)| FetchTarget { partition, offset, leader_epoch: 0 }).collect()
    }

    /// Returns the session id and epoch, and the fetched and the forgotten partitions.
    fn request(session: &FetchSession, offsets: &[(usize, i64)]) -> (i32, i32, Vec<i32>, Vec<i32>) {
        let request = session.request(&targets(offsets), &PartitionTable::new([("orders".to_owned(), 4)]), 1);
        let fetched = request.topics.into_iter().flat_map(|topic| topic.partitions).map(|fetch| fetch.partition);
        let forgotten = request.forgotten_topics_data.into_iter().flat_map(|topic| topic.partitions);
        (request.session_id, request.session_epoch, fetched.collect(), forgotten.collect())
    }

    #[test]
    fn incremental_request_names_only_the_changes() {
        let mut session = FetchSession::default();
        session.advance(7, targets(&[(0, 5), (1, 5), (2, 5)]));
        assert_eq!(request(&session, &[(0, 5), (1, 6), (3, 0)]), (7, 1, vec![1, 3], vec![2]));
    }

    #[test]
    fn requests_without_a_session_are_full_and_rotate() {
        let mut session = FetchSession::default();
        let offsets = [(0, 5), (1, 5), (2, 5)];
        assert_eq!(request(&session, &offsets), (0, 0, vec![0, 1, 2], vec![]));
        session.advance(0, targets(&offsets));
        assert_eq!(request(&session, &offsets), (0, 0, vec![1, 2, 0], vec![]));
    }
}
