//! The value of `leader.replication.throttled.replicas` and `follower.replication.throttled.replicas` (KIP-73).

use std::fmt;

use sakia_protocol::ids::{BrokerId, PartitionIndex};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ThrottledReplicas {
    All,
    /// These pairs of a partition index and a broker ID, in ascending order.
    Listed(Vec<(i32, i32)>),
}

impl Default for ThrottledReplicas {
    fn default() -> Self {
        Self::Listed(Vec::new())
    }
}

impl ThrottledReplicas {
    /// Parses a validated value. A pair whose numbers are too large to name a replica is dropped.
    pub(crate) fn from_list(list: &str) -> Self {
        let items = || list.split(',').map(str::trim_ascii);
        if items().any(|item| item == "*") {
            return Self::All;
        }
        let pair = |item: &str| {
            let (partition, broker) = item.split_once(':')?;
            Some((partition.parse().ok()?, broker.parse().ok()?))
        };
        let mut pairs: Vec<(i32, i32)> = items().filter_map(pair).collect();
        pairs.sort_unstable();
        Self::Listed(pairs)
    }

    pub fn contains(&self, partition: PartitionIndex, broker: BrokerId) -> bool {
        match self {
            Self::All => true,
            Self::Listed(pairs) => pairs.binary_search(&(partition.get(), broker.get())).is_ok(),
        }
    }
}

impl fmt::Display for ThrottledReplicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Listed(pairs) = self else { return f.write_str("*") };
        let items: Vec<String> = pairs.iter().map(|(partition, broker)| format!("{partition}:{broker}")).collect();
        f.write_str(&items.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_contains_only_its_pairs_and_wildcard_contains_all() {
        let contains = |list, partition, broker| {
            ThrottledReplicas::from_list(list).contains(PartitionIndex::new(partition), BrokerId::new(broker))
        };
        let list = "2:1, 0:3,,99999999999:1";
        assert_eq!([contains(list, 0, 3), contains(list, 2, 1), contains(list, 1, 2)], [true, true, false]);
        assert_eq!([contains(" * ,", 7, 7), contains("", 0, 0)], [true, false]);
    }
}
