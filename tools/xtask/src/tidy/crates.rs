//! Checks the dependencies of the workspace's crates. ARCHITECTURE.md explains the layers.

use std::collections::BTreeSet;
use std::fs;

use crate::steps::{cargo, root};

/// Each crate of the workspace, with the crates directly below it. A crate may use everything that is reachable from
/// its entry. The crates that perform no I/O cannot reach `sakia-io`.
const CRATES: &[(&str, &[&str])] = &[
    ("base2histogram", &[]),
    ("sakia-metrics", &[]),
    ("sakia-rate-limiter", &[]),
    ("sakia-crypto", &[]),
    ("sakia-protocol", &["sakia-metrics"]),
    ("sakia-io", &["sakia-metrics", "sakia-rate-limiter"]),
    // No I/O.
    ("sakia-remote", &["sakia-protocol", "sakia-rate-limiter"]),
    ("sakia-metadata", &["sakia-protocol"]),
    ("sakia-coordinator", &["sakia-protocol"]),
    ("sakia-security", &["sakia-crypto", "sakia-metadata", "sakia-rate-limiter"]),
    ("sakia-config", &["sakia-remote", "sakia-security"]),
    ("sakia-replication", &["sakia-metadata", "sakia-remote"]),
    ("sakia-admin", &["sakia-config"]),
    // I/O.
    ("sakia-log", &["sakia-io", "sakia-protocol"]),
    ("sakia-network", &["sakia-io", "sakia-security"]),
    ("sakia-store", &["sakia-crypto", "sakia-io", "sakia-remote"]),
    ("sakia-controller", &["sakia-config", "sakia-network"]),
    ("sakia-replica", &["sakia-controller", "sakia-coordinator", "sakia-log", "sakia-replication", "sakia-store"]),
    ("sakia-tiered", &["sakia-replica"]),
    ("sakia-wal", &["sakia-tiered"]),
    ("sakia-broker", &["sakia-wal"]),
    ("sakia-simulator", &[]),
    // Tools.
    ("sakia-codegen", &[]),
    ("sakia-protocol-oracle", &["sakia-codegen", "sakia-protocol"]),
    ("sakia-fuzz", &[]),
    ("sakia-client", &["sakia-network"]),
    ("sakia-schemas", &["sakia-network"]),
    ("sakia-console", &["sakia-admin", "sakia-client", "sakia-schemas"]),
    ("sakia-bench", &["sakia-admin", "sakia-client", "sakia-store"]),
    ("sakia-mirror", &["sakia-admin", "sakia-client"]),
    ("sakia-benches", &["sakia-broker"]),
    ("sakia-bucket", &["sakia-store"]),
    ("sakia-cli", &["sakia-bench", "sakia-mirror", "sakia-schemas", "sakia-wal"]),
    ("sakia", &["sakia-broker", "sakia-bucket", "sakia-cli", "sakia-console"]),
    ("sakia-perf", &["sakia-bench"]),
    ("xtask", &[]),
];

/// Third-party crates that only the listed crates may use.
const CONFINED: &[(&str, &[&str])] = &[
    ("io-uring", &["sakia-io"]),
    ("async-task", &["sakia-io"]),
    ("openraft", &["sakia-controller"]),
    ("openraft-rt", &["sakia-controller"]),
    ("openraft-macros", &["sakia-controller"]),
    ("tokio", &["sakia-store", "sakia-bucket", "sakia-controller"]),
    ("aws-sdk-s3", &["sakia-store"]),
    ("object_store", &["sakia-store"]),
    ("glommio", &["sakia-bench"]),
    ("s3s", &["sakia-bucket"]),
    ("minijinja", &["sakia-bench", "sakia-console"]),
    ("apache-avro", &["sakia-schemas"]),
    ("prost-reflect", &["sakia-schemas"]),
    ("protox-parse", &["sakia-schemas"]),
    ("kafka-protocol", &["sakia-protocol-oracle"]),
];

/// Crates that need CMake or a C cryptography library. A build must need only Rust and a C compiler.
const BANNED: &[&str] = &["cmake", "aws-lc-sys", "aws-lc-rs", "openssl-sys"];

pub(super) fn violations() -> Vec<String> {
    let tree = |args: &[&str]| cargo(["tree", "--workspace", "--quiet", "--locked"]).args(args).output();
    let direct = tree(&["--edges", "normal,build", "--depth", "1", "--prefix", "depth", "--no-dedupe"]);
    match (direct, tree(&["--edges", "all", "--prefix", "none"])) {
        (Ok(direct), Ok(all)) => [forbidden_edges(&direct), banned_crates(&all), undocumented_crates()].concat(),
        (Err(error), _) | (_, Err(error)) => vec![format!("cargo tree failed: {error}")],
    }
}

/// Checks the output of `cargo tree --prefix depth`, where each line is a depth followed by a crate name.
fn forbidden_edges(tree: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let mut dependent = "";
    for line in tree.lines() {
        let Some(name) = line.get(1..).and_then(|rest| rest.split(' ').next()) else { continue };
        if line.starts_with('0') {
            dependent = name;
            if crates_below(name).is_none() {
                violations.push(format!("{name}: add the crate to tools/xtask/src/tidy/crates.rs"));
            }
        } else if !is_allowed(dependent, name) {
            violations.push(format!("{dependent} must not depend on {name}"));
        }
    }
    violations
}

/// Returns `None` for a third-party crate.
fn crates_below(name: &str) -> Option<&'static [&'static str]> {
    CRATES.iter().find(|(known, _)| *known == name).map(|(_, below)| *below)
}

fn is_allowed(dependent: &str, dependency: &str) -> bool {
    match CONFINED.iter().find(|(name, _)| *name == dependency) {
        Some((_, dependents)) => dependents.contains(&dependent),
        None => crates_below(dependency).is_none() || is_reachable(dependent, dependency),
    }
}

fn is_reachable(from: &str, to: &str) -> bool {
    crates_below(from).unwrap_or_default().iter().any(|below| *below == to || is_reachable(below, to))
}

fn banned_crates(tree: &str) -> Vec<String> {
    let names: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    BANNED.iter().filter(|name| names.contains(*name)).map(|name| format!("{name} is in the dependency tree")).collect()
}

/// Checks that docs/DEPENDENCIES.md mentions every third-party crate in `[workspace.dependencies]`.
fn undocumented_crates() -> Vec<String> {
    let read = |file: &str| fs::read_to_string(root().join(file)).unwrap_or_default();
    let manifest = read("Cargo.toml");
    let page = read("docs/DEPENDENCIES.md");
    let table = manifest.split("[workspace.dependencies]").nth(1).unwrap_or_default();
    let table = table.split("\n[").next().unwrap_or_default();
    let names = table.lines().filter_map(|line| line.split_once(" = ")).map(|(name, _)| name.trim());
    names
        .filter(|name| !name.starts_with('#') && !name.starts_with("sakia-") && !page.contains(&format!("`{name}`")))
        .map(|name| format!("{name} has no entry in docs/DEPENDENCIES.md"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upward_edge_is_reported() {
        let tree = "0sakia-io v0 (/x)\n1bytes v1\n1sakia-broker v0 (/y)\n\n0sakia-broker v0 (/y)\n1sakia-io v0 (/x)\n";
        assert_eq!(forbidden_edges(tree), ["sakia-io must not depend on sakia-broker"]);
    }

    #[test]
    fn crates_without_io_cannot_reach_the_runtime() {
        for name in ["protocol", "remote", "metadata", "coordinator", "security", "config", "replication", "admin"] {
            assert!(!is_allowed(&format!("sakia-{name}"), "sakia-io"), "{name}");
        }
    }

    #[test]
    fn broker_cannot_reach_the_console_or_the_schema_libraries() {
        assert!(!is_allowed("sakia-broker", "sakia-console") && !is_allowed("sakia-broker", "sakia-schemas"));
    }

    #[test]
    fn confined_crates_are_allowed_only_where_listed() {
        assert!(!is_allowed("sakia-broker", "tokio") && is_allowed("sakia-store", "tokio"));
        assert!(!is_allowed("sakia-broker", "io-uring") && is_allowed("sakia-io", "io-uring"));
        assert!(is_allowed("sakia-broker", "bytes"));
    }

    #[test]
    fn an_unlisted_crate_is_reported() {
        assert_eq!(forbidden_edges("0unlisted v0.1.0 (/x)\n").len(), 1);
    }
}
