//! Maps a group ID or transactional ID to its partition of `__consumer_offsets` or `__transaction_state`.
//!
//! Clients and tools rely on Kafka's formula: the absolute value of Java's `String.hashCode`, modulo the partition
//! count. As in Kafka's `Utils.abs`, the absolute value of the smallest integer is 0.

use sakia_protocol::ids::PartitionIndex;

/// Returns the key's partition in a topic with `count` partitions.
pub fn partition_for(key: &str, count: i32) -> PartitionIndex {
    assert!(count > 0, "the partition count must be positive");
    let hash = key.encode_utf16().fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    PartitionIndex::new(hash.checked_abs().unwrap_or(0) % count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_match_java_hash_code() {
        // Java: "a".hashCode() = 97, "my-group".hashCode() = -1906497762, "\u{1f600}".hashCode() = 1772899.
        for (group, partition) in [("", 0), ("a", 47), ("my-group", 12), ("\u{1f600}", 49)] {
            assert_eq!(partition_for(group, 50).get(), partition, "{group}");
        }
    }

    #[test]
    fn the_smallest_hash_goes_to_partition_0() {
        // The Java hash code of "polygenelubricants" is -2147483648.
        assert_eq!(partition_for("polygenelubricants", 50).get(), 0);
    }
}
