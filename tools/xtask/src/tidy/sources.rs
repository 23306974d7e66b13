//! Checks single source files: restricted code, module documentation and file names.

use super::code_lines;

/// Code patterns, each with the paths below which it may appear.
const RESTRICTED: &[(&str, &[&str])] = &[
    ("io_uring::", &["engine/io/"]),
    ("openraft::", &["engine/controller/"]),
    ("openraft_rt::", &["engine/controller/"]),
    ("tokio::", &["engine/controller/", "remote/store/", "tools/bucket/"]),
    ("tokio::runtime", &["remote/store/", "tools/bucket/"]),
    ("tokio::spawn", &["remote/store/", "tools/bucket/"]),
    ("kafka_protocol::", &["protocol/oracle/"]),
    ("unsafe {", UNSAFE_PATHS),
    ("unsafe impl", UNSAFE_PATHS),
    ("unsafe fn", UNSAFE_PATHS),
    ("todo!(", &[]),
    ("unimplemented!(", &[]),
    ("dbg!(", &[]),
];

const UNSAFE_PATHS: &[&str] =
    &["engine/io/src/memory", "engine/io/src/linux/", "protocol/oracle/tests/oracle/hostile.rs"];

/// File and directory names that do not say what they contain.
const VAGUE_NAMES: &[&str] = &["util", "utils", "common", "helper", "misc", "types", "base"];

pub(super) fn violations(path: &str, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    if !path.ends_with("/tests.rs") && !text.starts_with("//!") {
        violations.push(format!("{path}: the file must begin with module documentation (`//!`)"));
    }
    for name in path.split('/').filter(|part| VAGUE_NAMES.contains(&part.trim_end_matches(".rs"))) {
        violations.push(format!("{path}: `{name}` is too vague; name the file or directory after its subject"));
    }
    for (number, code) in code_lines(text) {
        for (pattern, allowed) in RESTRICTED {
            if code.contains(pattern) && !allowed.iter().any(|allowed| path.starts_with(allowed)) {
                violations.push(format!("{path}:{number}: `{pattern}` is not allowed here"));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restricted_code_is_reported_outside_comments() {
        let text = "//! Docs.\nuse openraft::Raft; // fine\n// openraft::Raft\n";
        assert_eq!(
            violations("engine/broker/src/a.rs", text),
            ["engine/broker/src/a.rs:2: `openraft::` is not allowed here"]
        );
        assert!(violations("engine/controller/src/a.rs", text).is_empty());
    }

    #[test]
    fn missing_documentation_and_vague_names_are_reported() {
        assert_eq!(violations("engine/broker/src/util/a.rs", "fn a() {}\n").len(), 2);
        assert!(violations("engine/broker/src/a/tests.rs", "fn a() {}\n").is_empty());
    }

    #[test]
    fn unsafe_code_is_confined() {
        let text = "//! Docs.\nlet x = unsafe { y };\n";
        assert_eq!(violations("engine/broker/src/a.rs", text).len(), 1);
        assert!(violations("engine/io/src/memory.rs", text).is_empty());
    }
}
