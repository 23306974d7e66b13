//! Mutation tests: the proof that the simulator detects violations of the replication rules.
//!
//! The patch in `engine/tests/mutations` adds known bugs to the production code, each behind a run-time switch, and
//! enables one simulator test per bug. It is only ever applied to a scratch copy of the working tree.

use std::path::Path;
use std::{fs, io};

use crate::rust_tests::cargo_test;
use crate::steps::{Step, Steps, root, target_dir};

const PATCH: &str = "engine/tests/mutations/mutations.patch";

/// Returns `git apply` for the patch. One line of context suffices, so that nearby edits rarely invalidate it.
fn git_apply() -> Step {
    Step::new("git").args(["apply", "-C1"]).arg(root().join(PATCH))
}

/// Reports a violation if the patch no longer applies. The gate runs this, so that the patch is updated in the commit
/// that invalidates it.
pub(crate) fn check_patch_applies() -> Vec<String> {
    if git_apply().arg("--check").succeeds() {
        return Vec::new();
    }
    vec![format!("{PATCH} no longer applies; see \"Mutation tests\" in CONTRIBUTING.md")]
}

pub(crate) fn run(steps: &mut Steps) {
    let scratch = target_dir().join("mutations");
    if let Err(error) = copy_working_tree(&scratch) {
        return steps.check("copy the working tree", || vec![format!("{}: {error}", scratch.display())]);
    }
    // Git must not find the enclosing repository, or it would ignore the paths in the patch.
    let apply = git_apply().current_dir(&scratch).env("GIT_CEILING_DIRECTORIES", target_dir().display());
    if steps.run("apply mutations", apply) {
        // The patch enables a cargo feature in the lowest crate, so the mutated artifacts never replace regular ones.
        let tests = cargo_test().args(["--features", "sakia-protocol/mutations", "--test", "sim"]);
        let tests = tests.args(["--", "mutations::", "--nocapture"]).env("CARGO_TARGET_DIR", target_dir().display());
        steps.tests("mutation tests", tests.current_dir(&scratch));
    }
}

/// Replaces `destination` with a copy of all files that Git does not ignore.
fn copy_working_tree(destination: &Path) -> io::Result<()> {
    if destination.exists() {
        fs::remove_dir_all(destination)?;
    }
    let files = Step::new("git").args(["ls-files", "--cached", "--others", "--exclude-standard"]).output()?;
    for file in files.lines().filter(|file| root().join(file).is_file()) {
        let copy = destination.join(file);
        fs::create_dir_all(copy.parent().expect("the file is below the destination"))?;
        fs::copy(root().join(file), copy)?;
    }
    Ok(())
}
