//! Checks single source files: restricted code, module documentation, file names and struct sizes.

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

/// A struct with more fields than this should be several types. Configuration, metrics and generated Kafka messages are
/// exempt.
const STRUCT_FIELDS_MAX: usize = 20;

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
    if !path.starts_with("protocol/src/messages/") {
        for (name, fields) in struct_sizes(text) {
            if fields > STRUCT_FIELDS_MAX && !name.ends_with("Config") && !name.ends_with("Metrics") {
                violations.push(format!("{path}: `{name}` has {fields} fields; the limit is {STRUCT_FIELDS_MAX}"));
            }
        }
    }
    violations
}

/// Returns the name and number of fields of each top-level struct in a file that rustfmt has formatted.
fn struct_sizes(text: &str) -> Vec<(&str, usize)> {
    let mut sizes = Vec::new();
    let mut lines = code_lines(text).map(|(_, code)| code);
    while let Some(line) = lines.next() {
        let Some((_, rest)) = line.split_once("struct ").filter(|_| !line.starts_with(' ') && line.ends_with('{'))
        else {
            continue;
        };
        let name = rest.split([' ', '<']).next().unwrap_or_default();
        let is_field = |line: &&str| line.strip_prefix("    ").is_some_and(|rest| rest.starts_with(char::is_lowercase));
        sizes.push((name, lines.by_ref().take_while(|line| *line != "}").filter(is_field).count()));
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restricted_code_is_reported_outside_comments() {
        let text = "//! Docs.\nuse openraft::Raft; // fine\n// openraft::Raft\n";
        assert_eq!(violations("engine/src/a.rs", text), ["engine/src/a.rs:2: `openraft::` is not allowed here"]);
        assert!(violations("engine/controller/src/a.rs", text).is_empty());
    }

    #[test]
    fn missing_documentation_and_vague_names_are_reported() {
        assert_eq!(violations("engine/src/util/a.rs", "fn a() {}\n").len(), 2);
        assert!(violations("engine/src/a/tests.rs", "fn a() {}\n").is_empty());
    }

    #[test]
    fn unsafe_code_is_confined() {
        let text = "//! Docs.\nlet x = unsafe { y };\n";
        assert_eq!(violations("engine/src/a.rs", text).len(), 1);
        assert!(violations("engine/io/src/memory.rs", text).is_empty());
    }

    #[test]
    fn oversized_structs_are_reported() {
        let source = |name, fields| {
            format!("//! Docs.\npub struct {name} {{\n{}}}\n", "    /// A.\n    a: u8,\n".repeat(fields))
        };
        assert!(violations("engine/src/a.rs", &source("Broker", 20)).is_empty());
        assert_eq!(violations("engine/src/a.rs", &source("Broker", 21)).len(), 1);
        assert!(violations("engine/src/a.rs", &source("BrokerConfig", 21)).is_empty());
    }
}
