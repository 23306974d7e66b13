//! Checks that no recording or golden file has changed, because stored data must open in every later commit.
//!
//! [`CHECKSUMS`] lists them all in the format of `sha256sum`. A line is never edited or removed, which is checked for
//! as much of the history as the clone has.

use std::collections::BTreeMap;
use std::{fs, io};

use crate::steps::{Step, root, working_tree_files};

const CHECKSUMS: &str = "tools/system-tests/recordings/SHA256SUMS";
const RECORDINGS: &str = "tools/system-tests/recordings/";

/// The directories whose `testdata` holds inputs of tests instead of Sakia's own formats.
const OTHER_TEST_DATA: &[&str] = &["engine/config/", "engine/security/", "protocol/", "tools/"];

/// The checksum of each path.
type Checksums<'a> = BTreeMap<&'a str, &'a str>;

pub(super) fn violations() -> Vec<String> {
    check().unwrap_or_else(|error| vec![format!("failed to check the files in {CHECKSUMS}: {error}")])
}

fn check() -> io::Result<Vec<String>> {
    let list = fs::read_to_string(root().join(CHECKSUMS))?;
    let listed = parse(list.lines());
    let mut files: Vec<String> = listed.keys().map(|path| (*path).to_owned()).collect();
    let mut history = String::new();
    // A source archive has neither a list of its files nor a history.
    if root().join(".git").exists() {
        files.extend(working_tree_files()?.into_iter().filter(|path| is_golden(path)));
        let log = ["log", "--reverse", "--format=", "--patch", "--no-color", "--", CHECKSUMS];
        history = Step::new("git").args(log).output()?;
    }
    files.retain(|path| root().join(path).is_file());
    let found = Step::new("sha256sum").args(["--", CHECKSUMS]).args(files).output()?;
    let mut found = parse(found.lines());
    found.remove(CHECKSUMS);
    let committed = parse(history.lines().filter_map(|line| line.strip_prefix('+')));
    Ok(compare(&committed, &listed, &found))
}

fn is_golden(path: &str) -> bool {
    let is_recording = path.starts_with(RECORDINGS) && !path.ends_with(".py");
    is_recording || (path.contains("/testdata/") && !OTHER_TEST_DATA.iter().any(|dir| path.starts_with(dir)))
}

/// The first line of a path counts.
fn parse<'a>(lines: impl DoubleEndedIterator<Item = &'a str>) -> Checksums<'a> {
    lines.rev().filter_map(|line| line.split_once("  ")).map(|(checksum, path)| (path, checksum)).collect()
}

fn compare(committed: &Checksums<'_>, listed: &Checksums<'_>, found: &Checksums<'_>) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, _) in committed.iter().filter(|(path, checksum)| listed.get(*path) != Some(checksum)) {
        violations.push(format!("{CHECKSUMS}: the line of {path} was edited or removed; restore it"));
    }
    for (path, _) in listed.iter().filter(|(path, checksum)| found.get(*path) != Some(checksum)) {
        violations.push(format!("{path}: was changed or deleted; restore it, and give a new format a new file"));
    }
    for path in found.keys().filter(|path| !listed.contains_key(*path)) {
        violations.push(format!("{path}: is not listed; run `sha256sum {path} >> {CHECKSUMS}`"));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_addition_is_allowed() {
        let committed = parse("1  a\n2  b\n3  a".lines());
        for (listed, found, expected) in [
            ("1  a\n2  b", "1  a\n2  b", None),
            ("1  a\n2  b\n4  c", "1  a\n2  b\n4  c", None),
            ("1  a\n2  b", "3  a\n2  b", Some("a: was changed or deleted")),
            ("1  a\n2  b", "1  a", Some("b: was changed or deleted")),
            ("1  a\n2  b\n3  a", "3  a\n2  b", Some("a: was changed or deleted")),
            ("1  a\n2  b", "1  a\n2  b\n4  c", Some("c: is not listed")),
            ("3  a\n2  b", "3  a\n2  b", Some("the line of a was edited or removed")),
            ("1  a", "1  a", Some("the line of b was edited or removed")),
        ] {
            let violations = compare(&committed, &parse(listed.lines()), &parse(found.lines()));
            assert_eq!(violations.len(), usize::from(expected.is_some()), "{violations:?}");
            assert!(expected.is_none_or(|text| violations[0].contains(text)), "{violations:?}");
        }
    }
}
