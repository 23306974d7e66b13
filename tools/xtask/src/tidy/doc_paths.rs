//! Checks that the files and directories that the Markdown pages name exist.
//!
//! A link is relative to its page. A path in backticks may omit leading directories, as in `partition/leader/isr.rs`,
//! and may list alternatives, as in `partition/{lag,throughput}.rs`. It must not begin with `src`, which omits only the
//! name of the crate.

use std::collections::BTreeSet;
use std::fs;

use super::SOURCE_DIRS;
use crate::steps::{root, working_tree_files};

/// The extensions that make a name in backticks a file of the repository.
const SOURCE_EXTENSIONS: &[&str] = &[".rs", ".py", ".md", ".patch"];

pub(super) fn violations() -> Vec<String> {
    let files = match working_tree_files() {
        Ok(files) => files,
        // A source archive has no list of its files.
        Err(_) if !root().join(".git").exists() => return Vec::new(),
        Err(error) => return vec![format!("failed to list the files of the repository: {error}")],
    };
    let known = path_suffixes(&files);
    let mut violations = Vec::new();
    for page in files.iter().filter(|file| file.ends_with(".md")) {
        let text = fs::read_to_string(root().join(page)).unwrap_or_default();
        let page_dir = root().join(page).with_file_name("");
        for (number, line) in (1..).zip(text.lines()) {
            let broken_links = link_targets(line).filter(|target| !page_dir.join(target).exists()).map(str::to_owned);
            let unknown_paths = quoted_paths(line).filter(|path| !known.contains(path.trim_end_matches('/')));
            let missing = broken_links.chain(unknown_paths);
            violations.extend(missing.map(|path| format!("{page}:{number}: `{path}` does not exist")));
        }
    }
    violations
}

/// Returns every file and directory, with each number of leading directories removed.
fn path_suffixes(files: &[String]) -> BTreeSet<String> {
    let mut suffixes = BTreeSet::new();
    for file in files {
        let parts: Vec<&str> = file.split('/').collect();
        for end in 1..=parts.len() {
            let starts = (0..end).filter(|start| parts[*start] != "src");
            suffixes.extend(starts.map(|start| parts[start..end].join("/")));
        }
    }
    suffixes
}

/// Returns the targets of the links within the repository, without their anchors.
fn link_targets(line: &str) -> impl Iterator<Item = &str> {
    let targets = line.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
    targets.filter(|target| !target.is_empty() && !target.contains(':'))
}

/// Returns the texts in backticks that name a source file, or a path below a top-level directory.
fn quoted_paths(line: &str) -> impl Iterator<Item = String> {
    let is_path = |text: &&str| {
        // Uppercase letters mark a placeholder, except in the name of a page.
        let is_letter = |c: char| c.is_ascii_lowercase() || c.is_ascii_uppercase() && text.ends_with(".md");
        let is_plain = text.chars().all(|c| is_letter(c) || c.is_ascii_digit() || "/._-{},".contains(c));
        let is_source = SOURCE_EXTENSIONS.iter().any(|extension| text.ends_with(extension) && text != extension);
        let is_in_source_dir = text.split_once('/').is_some_and(|(dir, _)| dir == "src" || SOURCE_DIRS.contains(&dir));
        is_plain && (is_source || is_in_source_dir)
    };
    line.split('`').skip(1).step_by(2).filter(is_path).flat_map(expand_alternatives)
}

fn expand_alternatives(path: &str) -> Vec<String> {
    let parts: Vec<&str> = path.split(['{', '}']).collect();
    let [before, alternatives, after] = parts[..] else { return vec![path.to_owned()] };
    alternatives.split(',').map(|alternative| format!("{before}{alternative}{after}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_components_of_a_path_may_be_omitted() {
        let known = path_suffixes(&["engine/log/src/tail/mod.rs".to_owned()]);
        assert!(["engine/log", "tail/mod.rs", "log/src/tail"].iter().all(|path| known.contains(*path)));
        assert!(["engine/src", "src/tail", "ail/mod.rs", "log/tail/mod.rs"].iter().all(|path| !known.contains(*path)));
    }

    #[test]
    fn links_and_quoted_paths_are_found() {
        let line = "[a](../a.md#b), [c](#d), [e](https://e.org), `log/{x,y}.rs`, `engine/io`, `s3://b/p`, `/health`";
        assert_eq!(Vec::from_iter(link_targets(line)), ["../a.md"]);
        assert_eq!(Vec::from_iter(quoted_paths(line)), ["log/x.rs", "log/y.rs", "engine/io"]);
    }
}
