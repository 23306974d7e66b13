//! Merges the entries of a request that Kafka treats as a map from partitions to values.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The last entry that a request has for a partition.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct MergedEntry<P> {
    pub(super) entry: P,
    pub(super) is_duplicated: bool,
}

/// Returns one entry for each topic that has partitions, and one for each of its partitions, in request order.
pub(super) fn merge_entries<P>(
    topics: impl Iterator<Item = (String, Vec<P>)>,
    partition_index: impl Fn(&P) -> i32,
) -> Vec<(String, Vec<MergedEntry<P>>)> {
    let mut merged: Vec<(String, Vec<MergedEntry<P>>)> = Vec::new();
    let mut topic_positions = BTreeMap::new();
    let mut partition_positions = BTreeMap::new();
    for (name, partitions) in topics.filter(|(_, partitions)| !partitions.is_empty()) {
        let topic = *topic_positions.entry(name).or_insert_with_key(|name: &String| {
            merged.push((name.clone(), Vec::new()));
            merged.len() - 1
        });
        let entries = &mut merged[topic].1;
        for entry in partitions {
            match partition_positions.entry((topic, partition_index(&entry))) {
                Entry::Occupied(position) => entries[*position.get()] = MergedEntry { entry, is_duplicated: true },
                Entry::Vacant(position) => {
                    position.insert(entries.len());
                    entries.push(MergedEntry { entry, is_duplicated: false });
                }
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_entry_of_a_partition_replaces_earlier_ones() {
        let topics = [("b", vec![(1, 'x'), (0, 'x')]), ("empty", vec![]), ("a", vec![(1, 'x')]), ("b", vec![(1, 'y')])];
        let topics = topics.into_iter().map(|(name, partitions)| (name.to_owned(), partitions));
        let entry = |entry, is_duplicated| MergedEntry { entry, is_duplicated };
        let expected = [
            ("b".to_owned(), vec![entry((1, 'y'), true), entry((0, 'x'), false)]),
            ("a".to_owned(), vec![entry((1, 'x'), false)]),
        ];
        assert_eq!(merge_entries(topics, |(index, _)| *index), expected);
    }
}
