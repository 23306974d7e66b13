//! Checks that the broker's modules depend only on modules below them. ARCHITECTURE.md explains the layers.

use super::code_lines;

/// The layered crates, each with its top-level modules from top to bottom. A module may use only those that follow it,
/// so there can be no cycle.
const LAYERS: &[(&str, &[&str])] = &[
    ("engine/broker/src/", &["server", "api", "quota"]),
    (
        "engine/replica/src/",
        &[
            "replica_fetcher",
            "share_fetch",
            "coordinators",
            "fetch_session",
            "replica_manager",
            "cluster",
            "partition",
            "shard",
            "metrics",
            "placement",
            "lru",
            "pacing",
        ],
    ),
];

pub(super) fn violations(path: &str, text: &str) -> Vec<String> {
    let layered = LAYERS.iter().find_map(|(sources, modules)| Some((path.strip_prefix(sources)?, *modules)));
    let Some((relative, modules)) = layered.filter(|(relative, _)| *relative != "lib.rs") else {
        return Vec::new();
    };
    let module = relative.split(['/', '.']).next().unwrap_or_default();
    let Some(layer) = modules.iter().position(|name| *name == module) else {
        return vec![format!("{path}: add module `{module}` to the layers in tools/xtask/src/tidy/modules.rs")];
    };
    // The number of `super::` segments that lead from this file to the crate root.
    let depth = relative.split('/').filter(|part| *part != "mod.rs").count();
    let crate_roots = ["crate::".to_owned(), "super::".repeat(depth)];

    let mut violations = Vec::new();
    for (number, code) in code_lines(text) {
        for rest in crate_roots.iter().flat_map(|root| code.split(root.as_str()).skip(1)) {
            let used = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
            if modules[..layer].contains(&used) {
                violations.push(format!("{path}:{number}: `{module}` must not use `{used}`, which is above it"));
            }
        }
        if code.contains("crate::{") {
            violations.push(format!("{path}:{number}: write one `use` per module, so that tidy can check it"));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upward_dependencies_are_reported() {
        let count = |path, text| violations(&format!("engine/replica/src/{path}"), text).len();
        assert_eq!(count("cluster/mod.rs", "use crate::partition::Partition;"), 0);
        assert_eq!(count("partition/leader.rs", "use crate::cluster::Cluster; // crate::coordinators"), 1);
        assert_eq!(count("partition/mod.rs", "let x = super::cluster::y();"), 1);
        assert_eq!(count("partition/leader.rs", "use super::super::cluster::Cluster;"), 1);
        assert_eq!(count("partition/leader.rs", "use crate::{cluster, coordinators};"), 1);
    }

    #[test]
    fn unknown_modules_are_reported() {
        assert_eq!(violations("engine/broker/src/messages.rs", "").len(), 1);
    }
}
