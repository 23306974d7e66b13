//! Generates the message types of `sakia-protocol` from the schema files in `protocol/schema`.
//!
//! [`parse`] reads each schema file into the model in [`schema`], which also documents the notation. `render` turns the
//! model into the modules in `protocol/src/messages`. The output is checked in, and a test verifies that it is up to
//! date. Run `cargo run -p sakia-codegen` to regenerate it.
//!
//! The output is deterministic. It does not depend on directory order or hash map iteration order.

pub mod parse;
mod render;
pub mod schema;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use schema::Api;

/// A generated source file.
#[derive(Debug)]
pub struct SourceFile {
    /// The path to which the file is written.
    pub path: PathBuf,
    /// The formatted source code.
    pub text: String,
}

/// Returns the root directory of the protocol crate.
#[must_use]
pub fn protocol_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../protocol")
}

/// Parses all schema files and returns them sorted by API key.
///
/// # Errors
/// A message with the path of the first file that cannot be read or parsed, and the line of a syntax error.
pub fn read_schemas() -> Result<Vec<Api>, String> {
    let dir = protocol_dir().join("schema");
    let entries = fs::read_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let mut apis = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| format!("{}: {error}", dir.display()))?.path();
        if path.extension().is_some_and(|extension| extension == "txt") {
            let text = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            apis.push(parse::parse(&text).map_err(|error| format!("{}: {error}", path.display()))?);
        }
    }
    apis.sort_by_key(|api| api.key);
    Ok(apis)
}

/// Generates the contents of all files in `protocol/src/messages` without writing them.
///
/// # Errors
/// A message if a schema file is invalid or rustfmt fails.
pub fn generate() -> Result<Vec<SourceFile>, String> {
    let apis = read_schemas()?;
    let dir = protocol_dir().join("src/messages");
    let mut files = vec![SourceFile { path: dir.join("mod.rs"), text: run_rustfmt(&render::index(&apis))? }];
    for api in &apis {
        let path = dir.join(format!("{}.rs", api.module()));
        files.push(SourceFile { path, text: run_rustfmt(&render::module(api))? });
    }
    Ok(files)
}

/// Formats `source` with rustfmt, using the repository's configuration.
fn run_rustfmt(source: &str) -> Result<String, String> {
    let run = || -> io::Result<(bool, Vec<u8>)> {
        let config_path = protocol_dir().join("../rustfmt.toml");
        let mut rustfmt = Command::new("rustfmt")
            .args(["--edition", "2024", "--config-path"])
            .arg(config_path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        // rustfmt reads all of its input before it writes any output, so the two pipes cannot deadlock.
        rustfmt.stdin.take().expect("stdin is piped").write_all(source.as_bytes())?;
        let output = rustfmt.wait_with_output()?;
        Ok((output.status.success(), output.stdout))
    };
    match run() {
        Ok((true, stdout)) => String::from_utf8(stdout).map_err(|error| format!("rustfmt: {error}")),
        Ok((false, _)) => Err(format!("rustfmt rejected the generated code:\n{source}")),
        Err(error) => Err(format!("failed to run rustfmt: {error}")),
    }
}
