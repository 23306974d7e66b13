//! Builds the commit against which the CPU time is compared.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use sakia_bench::error::BenchError;

use crate::options::{repository, target_dir};
use crate::process::output_of;

/// Move this forward after an optimization or an intended increase, and give the figures in the commit message.
const COMMIT: &str = "38acb7301928635dd05082298d39e5f7307660f3";

/// Returns the release binary of [`COMMIT`], which is built once and kept in `target/reference`.
pub(super) fn find_or_build() -> Result<PathBuf, BenchError> {
    let dir = target_dir().join("reference");
    let binary = dir.join(format!("sakia-{COMMIT}"));
    if binary.exists() {
        return Ok(binary);
    }
    println!("building the reference commit {COMMIT}, which takes as long as a first build");
    let failed = |error| BenchError::with_context(format!("failed to write to {}", dir.display()), error);
    let source = dir.join("source");
    if source.exists() {
        fs::remove_dir_all(&source).map_err(failed)?;
    }
    fs::create_dir_all(&source).map_err(failed)?;

    let archive = source.join("source.tar");
    output_of(Command::new("git").current_dir(repository()).args(["archive", COMMIT, "--output"]).arg(&archive))
        .map_err(|error| {
            BenchError::with_context("failed to read the reference commit; fetch it, or pass --reference", error)
        })?;
    // With the commit's own timestamps, cargo would take the build of an earlier reference for up to date.
    output_of(Command::new("tar").current_dir(&source).args(["--extract", "--touch", "--file"]).arg(&archive))?;

    let build = dir.join("build");
    let arguments = ["build", "--quiet", "--locked", "--release", "--bin", "sakia", "--target-dir"];
    output_of(Command::new("cargo").current_dir(&source).args(arguments).arg(&build))?;
    fs::rename(build.join("release/sakia"), &binary).map_err(failed)?;
    Ok(binary)
}
