//! Tests of the `sakia` command line and of the generated documentation.

mod bucket;
mod cost_model;
mod dev_errors;
mod documented_configs;
mod generated_docs;
mod schemas;
mod selftest;
mod server_errors;
mod tool_errors;

use std::path::PathBuf;
use std::process::Output;

/// Creates an empty directory for one test.
fn test_dir(name: &str) -> PathBuf {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).expect("the test directory is created");
    dir
}

fn error_message(output: &Output, code: i32) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert_eq!(stderr.lines().count(), 1, "one line: {stderr}");
    stderr
}

fn rejection_message(output: &Output) -> String {
    error_message(output, 2)
}
