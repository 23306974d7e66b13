//! Lints the Python and shell files with ruff, mypy and shellcheck, in the versions that `integration` installs.
//!
//! Every such file is checked unless [`EXEMPT_LIST`] names it, so the checks need no Git history.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use crate::integration::{SUITE, virtualenv};
use crate::steps::{Step, Steps, root, target_dir, working_tree_files};

/// The files that are older than these checks. The list may only shrink.
const EXEMPT_LIST: &str = "tools/xtask/lint-exempt.txt";

/// The last commit that added an exempt file.
const EXEMPT_COMMIT: &str = "deb9bb79";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Language {
    Python,
    Shell,
}

/// Runs all linters. The Python packages must be installed.
pub(crate) fn lint(steps: &mut Steps) {
    let files = match working_tree_files() {
        Ok(files) => files,
        Err(error) => return steps.check("list the scripts", || vec![format!("failed to list the files: {error}")]),
    };
    let list = fs::read_to_string(root().join(EXEMPT_LIST)).expect("the file is part of the repository");
    let exempt: BTreeSet<&str> = list.lines().filter(|line| !line.starts_with('#')).collect();
    steps.check("lint exemptions", || invalid_exemptions(&exempt, &files));

    let checked_files = |language| -> Vec<&String> {
        let checked = files.iter().filter(|file| !exempt.contains(file.as_str()));
        checked.filter(|file| language_of(file, &first_line(file)) == Some(language)).collect()
    };
    let python = checked_files(Language::Python);
    if !python.is_empty() {
        steps.run("ruff check", ruff(&["check"], &python));
        steps.run("ruff format", ruff(&["format", "--diff"], &python));
    }
    // Scripts in different directories can have the same module name, which one run of mypy rejects.
    for file in python.iter().filter(|file| !is_test(file)) {
        steps.run(&format!("mypy {file}"), mypy().arg(file));
    }
    let shell = checked_files(Language::Shell);
    if !shell.is_empty() {
        steps.run("shellcheck", linter("shellcheck").arg("--norc").args(shell));
    }
}

fn linter(program: &str) -> Step {
    Step::new(virtualenv().join("bin").join(program))
}

/// Applies the integration tests' configuration to all files. Ruff finds their own modules in its working directory.
fn ruff(args: &[&str], files: &[&String]) -> Step {
    let ruff = linter("ruff").args(args).args(["--quiet", "--no-cache", "--config", "ruff.toml"]);
    ruff.args(files.iter().map(|file| root().join(file))).current_dir(&root().join(SUITE))
}

/// A checked file may import exempt ones, which have no annotations.
fn mypy() -> Step {
    let mypy = linter("mypy").args(["--strict", "--follow-imports=silent", "--allow-untyped-calls"]);
    mypy.args(["--python-version=3.10", "--no-error-summary", "--cache-dir"]).arg(target_dir().join("mypy"))
}

/// Reports the entries whose file is gone, and, if the clone has the history to tell, those that were added later.
fn invalid_exemptions(exempt: &BTreeSet<&str>, files: &[String]) -> Vec<String> {
    let has_history = Step::new("git").args(["cat-file", "-e", EXEMPT_COMMIT]).succeeds();
    let is_old = |file: &str| Step::new("git").args(["cat-file", "-e", &format!("{EXEMPT_COMMIT}:{file}")]).succeeds();
    let mut violations = Vec::new();
    for entry in exempt {
        if !files.iter().any(|file| file == entry) {
            violations.push(format!("{EXEMPT_LIST}: {entry} does not exist; remove its line"));
        } else if has_history && !is_old(entry) {
            violations.push(format!("{EXEMPT_LIST}: {entry} is new; remove its line, and make it pass the linters"));
        }
    }
    violations
}

/// Returns the beginning of the first line, or nothing if the file is not text.
fn first_line(file: &str) -> String {
    let line = File::open(root().join(file)).ok().and_then(|file| BufReader::new(file.take(200)).lines().next());
    line.and_then(Result::ok).unwrap_or_default()
}

fn language_of(file: &str, first_line: &str) -> Option<Language> {
    match Path::new(file).extension().and_then(|extension| extension.to_str()) {
        Some("py" | "pyi") => Some(Language::Python),
        Some("sh" | "bash") => Some(Language::Shell),
        _ => first_line.strip_prefix("#!")?.split(['/', ' ']).find_map(|word| match word {
            "sh" | "bash" | "dash" => Some(Language::Shell),
            _ => word.starts_with("python").then_some(Language::Python),
        }),
    }
}

fn is_test(file: &str) -> bool {
    let path = Path::new(file);
    path.starts_with(SUITE) || path.iter().any(|part| part == "tests")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_recognized_by_their_extension_or_their_interpreter() {
        assert_eq!(language_of("a/b.py", ""), Some(Language::Python));
        assert_eq!(language_of("a/b", "#!/usr/bin/env python3"), Some(Language::Python));
        assert_eq!(language_of("a/b.sh", ""), Some(Language::Shell));
        assert_eq!(language_of("deb/postinst", "#!/bin/sh -e"), Some(Language::Shell));
        assert_eq!(language_of(".ci/run", "#!/usr/bin/env bash"), Some(Language::Shell));
        assert_eq!(language_of("a/lib.rs", "#![forbid(unsafe_code)]"), None);
    }

    #[test]
    fn an_exemption_of_a_missing_file_is_reported() {
        let violations = invalid_exemptions(&BTreeSet::from([".ci/run", "gone.py"]), &[".ci/run".to_owned()]);
        assert_eq!(violations, [format!("{EXEMPT_LIST}: gone.py does not exist; remove its line")]);
    }
}
