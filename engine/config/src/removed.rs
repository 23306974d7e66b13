//! Sakia's own keys that no longer exist. Setting one is an error that names its replacement or its fixed value.

/// Each replacement, with the keys that it replaces.
const REMOVED_KEYS: &[(&str, &[&str])] = &[
    ("Nodes no longer serve the console. Delete the key, and run `sakia console`.", &["http.console.enable"]),
    (
        "It was replaced by `console.records` in the client properties of `sakia console`.",
        &["http.console.anonymous.records.enable", "http.console.records.enable"],
    ),
    (
        "Set it without the prefix `http.console.` in the client properties of `sakia console`.",
        &[
            "http.console.schema.registry.basic.auth.user.info",
            "http.console.schema.registry.ssl.truststore.location",
            "http.console.schema.registry.url",
        ],
    ),
    (
        "Set `memory.budget.bytes` instead, which all pools share.",
        &[
            "memory.client.state.bytes",
            "memory.handler.bytes",
            "memory.read.cache.bytes",
            "memory.response.bytes",
            "memory.tail.bytes",
            "memory.tiered.cache.bytes",
            "memory.wal.download.bytes",
            "memory.wal.index.bytes",
        ],
    ),
    (
        "It was replaced by `remote.wal.price.overrides`, with a value such as `puts.1000:0.005,read.gib:0`.",
        &[
            "remote.wal.price.cross.zone.gib",
            "remote.wal.price.gets.1000",
            "remote.wal.price.puts.1000",
            "remote.wal.price.read.gib",
            "remote.wal.price.storage.gib.month",
            "remote.wal.price.written.gib",
        ],
    ),
    (
        "It was replaced by `remote.log.price.overrides`, with a value such as `puts.1000:0.005,read.gib:0`.",
        &[
            "remote.log.price.gets.1000",
            "remote.log.price.puts.1000",
            "remote.log.price.read.gib",
            "remote.log.price.storage.gib.month",
            "remote.log.price.written.gib",
        ],
    ),
    (
        "Delete it. Reports name the price list, and say whether `remote.wal.price.overrides` or \
         `remote.log.price.overrides` changes it.",
        &["remote.log.price.source", "remote.wal.price.source"],
    ),
    (
        "Delete it. The interval is fixed at 5 seconds, and `shard.balance.enable` turns the moves off.",
        &["shard.balance.interval.ms"],
    ),
    (
        "Delete it. The limit is fixed at 2% of the requests.",
        &["remote.wal.get.hedge.max.percent", "remote.wal.put.hedge.max.percent"],
    ),
];

/// Returns what to do instead of setting a removed key, or `None` for any other name.
pub fn replacement_of(name: &str) -> Option<&'static str> {
    REMOVED_KEYS.iter().find(|(_, names)| names.contains(&name)).map(|(replacement, _)| *replacement)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::read;
    use crate::{BROKER_KEYS, find_key};

    #[test]
    fn removed_key_is_rejected_with_its_fixed_value_or_a_key_that_exists() {
        for name in REMOVED_KEYS.iter().flat_map(|(_, names)| *names) {
            let message = read(&[(name, "1")]).unwrap_err().to_string();
            match message.split('`').nth(3) {
                _ if name.starts_with("http.console.") => assert!(message.contains("`sakia console`"), "{message}"),
                Some(replacement) => assert!(find_key(BROKER_KEYS, replacement).is_some(), "{message}"),
                None => assert!(message.contains("is fixed at"), "{message}"),
            }
        }
    }
}
