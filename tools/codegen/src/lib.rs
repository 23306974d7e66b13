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
pub fn protocol_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../protocol")
}

/// Parses all schema files and returns them sorted by API key.
///
/// # Errors
/// A message with the path of the first file that cannot be read or parsed, and the line of a syntax error.
pub fn read_tables() -> Result<Vec<Api>, String> {
    let folder = protocol_folder().join("schema");
    let entries = fs::read_dir(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let mut apis = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| format!("{}: {error}", folder.display()))?.path();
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
    let apis = read_tables()?;
    let folder = protocol_folder().join("src/messages");
    let mut files = vec![SourceFile { path: folder.join("mod.rs"), text: formatted(&render::index(&apis))? }];
    for api in &apis {
        let path = folder.join(format!("{}.rs", api.module()));
        files.push(SourceFile { path, text: formatted(&render::module(api))? });
    }
    Ok(files)
}

/// Formats `source` with rustfmt, using the repository's configuration.
fn formatted(source: &str) -> Result<String, String> {
    let run = || -> io::Result<(bool, Vec<u8>)> {
        let settings = protocol_folder().join("../rustfmt.toml");
        let mut rustfmt = Command::new("rustfmt")
            .args(["--edition", "2024", "--config-path"])
            .arg(settings)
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
