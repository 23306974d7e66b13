//! Mutation tests: the proof that the simulator detects violations of the replication rules.
//!
//! The patches in `engine/simulator/mutations` add known bugs to the production code, each behind a run-time switch, and
//! enable one simulator test per bug. They are only ever applied to a scratch copy of the working tree.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::rust_tests::{LONG_TEST_TIMEOUT, optimized_simulator};
use crate::steps::{Step, Steps, root, target_dir, working_tree_files};

const PATCH_DIR: &str = "engine/simulator/mutations";

/// Returns the patches, which are independent of each other's context.
fn patches() -> Vec<PathBuf> {
    let entries = fs::read_dir(root().join(PATCH_DIR)).expect("the directory is part of the repository");
    let paths = entries.flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "patch")).collect()
}

/// Returns `git apply`. One line of context suffices, so that nearby edits rarely invalidate a patch.
fn git_apply() -> Step {
    Step::new("git").args(["apply", "-C1"])
}

/// Reports each patch that no longer applies. The gate runs this, so that a patch is updated in the commit that
/// invalidates it.
pub(crate) fn check_patches_apply() -> Vec<String> {
    let stale = patches().into_iter().filter(|patch| !git_apply().arg("--check").arg(patch).succeeds());
    stale
        .map(|patch| format!("{} no longer applies; see \"Mutation tests\" in CONTRIBUTING.md", patch.display()))
        .collect()
}

pub(crate) fn run(steps: &mut Steps) {
    let scratch = target_dir().join("mutations");
    if let Err(error) = copy_working_tree(&scratch) {
        return steps.check("copy the working tree", || vec![format!("{}: {error}", scratch.display())]);
    }
    // Git must not find the enclosing repository, or it would ignore the paths in the patches.
    let apply =
        git_apply().args(patches()).current_dir(&scratch).env("GIT_CEILING_DIRECTORIES", target_dir().display());
    if steps.run("apply mutations", apply) {
        // Every patched crate depends on the one with this feature, so mutated artifacts never replace regular ones.
        let tests = optimized_simulator().args(["--features", "sakia-protocol/mutations"]);
        let tests = tests.args(["--", "mutations::", "--nocapture"]).env("CARGO_TARGET_DIR", target_dir().display());
        steps.tests("mutation tests", tests.current_dir(&scratch).test_timeout(LONG_TEST_TIMEOUT));
    }
}

/// Replaces `destination` with a copy of all files that Git does not ignore. The copies keep their modification times,
/// so that cargo does not rebuild the crates that both trees share.
fn copy_working_tree(destination: &Path) -> io::Result<()> {
    if destination.exists() {
        fs::remove_dir_all(destination)?;
    }
    for file in &working_tree_files()? {
        let copy = destination.join(file);
        fs::create_dir_all(copy.parent().expect("the file is below the destination"))?;
        let original = root().join(file);
        fs::copy(&original, &copy)?;
        fs::File::open(copy)?.set_modified(original.metadata()?.modified()?)?;
    }
    Ok(())
}
