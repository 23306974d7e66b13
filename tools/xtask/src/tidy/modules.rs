//! Checks that the broker's modules depend only on modules below them. ARCHITECTURE.md explains the layers.

use super::code_lines;

const BROKER_SOURCES: &str = "engine/src/";

/// The top-level modules of the broker, from top to bottom. A module may use only those that follow it, so there can be
/// no cycle.
const MODULES: &[&str] = &[
    "server",
    "restore",
    "api",
    "remote_wal",
    "backup",
    "tiered_storage",
    "replica_fetcher",
    "coordinators",
    "fetch_session",
    "quota",
    "replica_manager",
    "cluster",
    "partition",
    "shard",
    "metrics",
    "placement",
];

/// Types whose methods must all be defined in the module that owns them.
const OWNERS: &[(&str, &str)] = &[("Partition", "partition"), ("ReplicaManager", "replica_manager")];

pub(super) fn violations(path: &str, text: &str) -> Vec<String> {
    let Some(relative) = path.strip_prefix(BROKER_SOURCES).filter(|relative| *relative != "lib.rs") else {
        return Vec::new();
    };
    let module = relative.split(['/', '.']).next().unwrap_or_default();
    let Some(layer) = MODULES.iter().position(|name| *name == module) else {
        return vec![format!("{path}: add module `{module}` to the layers in tools/xtask/src/tidy/modules.rs")];
    };
    // The number of `super::` segments that lead from this file to the crate root.
    let depth = relative.split('/').filter(|part| *part != "mod.rs").count();
    let crate_roots = ["crate::".to_owned(), "super::".repeat(depth)];

    let mut violations = Vec::new();
    for (number, code) in code_lines(text) {
        for rest in crate_roots.iter().flat_map(|root| code.split(root.as_str()).skip(1)) {
            let used = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
            if MODULES[..layer].contains(&used) {
                violations.push(format!("{path}:{number}: `{module}` must not use `{used}`, which is above it"));
            }
        }
        if code.contains("crate::{") {
            violations.push(format!("{path}:{number}: write one `use` per module, so that tidy can check it"));
        }
        for (name, owner) in OWNERS.iter().filter(|(_, owner)| *owner != module) {
            if code.trim_end() == format!("impl {name} {{") {
                violations.push(format!("{path}:{number}: methods of `{name}` belong in `{owner}`"));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upward_dependencies_are_reported() {
        let count = |path, text| violations(path, text).len();
        assert_eq!(count("engine/src/api/fetch.rs", "use crate::partition::Partition;"), 0);
        assert_eq!(count("engine/src/partition/leader.rs", "use crate::api::fetch; // crate::server"), 1);
        assert_eq!(count("engine/src/partition/mod.rs", "let x = super::api::y();"), 1);
        assert_eq!(count("engine/src/partition/leader.rs", "use super::super::server::Shard;"), 1);
        assert_eq!(count("engine/src/partition/leader.rs", "use crate::{api, server};"), 1);
    }

    #[test]
    fn unknown_modules_and_misplaced_methods_are_reported() {
        assert_eq!(violations("engine/src/messages.rs", "").len(), 1);
        assert_eq!(violations("engine/src/remote_wal/a.rs", "impl Partition {").len(), 1);
        assert_eq!(violations("engine/src/partition/a.rs", "impl Partition {").len(), 0);
    }
}
