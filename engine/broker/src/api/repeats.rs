//! Bounds the part of a response that is caused by repeated entries of a request.
//!
//! Kafka responds to each occurrence of a name. One short name can produce megabytes, so a small request could
//! otherwise exhaust the broker's memory.

use std::collections::BTreeSet;

use sakia_io::maybe_yield;
use sakia_protocol::codec::{Encode, Writer};

/// The encoded size of repeated entries after which a response omits further ones. The first occurrence of each name
/// always gets its entry, and ordinary clients repeat none.
const REPEATED_BYTES_MAX: usize = 1 << 20;

/// Builds the response entry of each request entry in order. The first entry with a given key is never omitted.
pub(super) async fn respond_to_each<T, K: Ord, R: Encode, F: Future<Output = R>>(
    entries: Vec<T>,
    version: i16,
    key: impl Fn(&T) -> K,
    respond: impl Fn(T) -> F,
) -> Vec<R> {
    let mut seen = BTreeSet::new();
    let mut repeated = Writer::new();
    let mut responses = Vec::new();
    for entry in entries {
        maybe_yield().await;
        let is_repeated = !seen.insert(key(&entry));
        if is_repeated && repeated.len() >= REPEATED_BYTES_MAX {
            continue;
        }
        let response = respond(entry).await;
        if !is_repeated || response.encode(&mut repeated, version).is_ok() {
            responses.push(response);
        }
    }
    // Freeing the keys takes long too.
    for _key in seen {
        maybe_yield().await;
    }
    responses
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_protocol::messages::describe_groups::DescribedGroup;

    use super::*;

    #[test]
    fn repeated_entries_get_responses_until_they_reach_the_limit() {
        const BYTES: usize = REPEATED_BYTES_MAX / 64;
        let names = [vec!["a"; 1000], vec!["b", "b"]].concat();
        let describe = |name: &str| {
            let group_id = name.to_owned();
            let protocol_data = "x".repeat(BYTES);
            std::future::ready(DescribedGroup { group_id, protocol_data, ..Default::default() })
        };
        let world = World::new(1);
        let responding = respond_to_each(names, 0, |name| *name, describe);
        let groups = world.block_on(&world.machine("broker"), Duration::from_secs(1), responding).unwrap();
        let ids: Vec<&str> = groups.iter().map(|group| group.group_id.as_str()).collect();
        assert_eq!(ids, [vec!["a"; 65], vec!["b"]].concat());
    }
}
