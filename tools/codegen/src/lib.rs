//! Generates the message types of `sakia-protocol` from the schema files in `protocol/schema`.
//!
//! [`parse`] reads each schema file into the model in [`schema`], which also documents the notation. `render` turns the
//! model into the modules in `protocol/src/messages`. The output is checked in, and a test verifies that it is up to
//! date. Run `cargo run -p sakia-codegen` to regenerate it.
//!
//! The output is deterministic. It does not depend on directory order or hash map iteration order.

mod error;
pub mod parse;
mod render;
pub mod schema;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub use error::{CodegenError, SchemaError};
use schema::Api;

#[derive(Debug)]
pub struct SourceFile {
    pub path: PathBuf,
    pub text: String,
}

pub fn protocol_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../protocol")
}

/// Parses all schema files and returns them sorted by API key.
///
/// # Errors
/// [`CodegenError::Read`] if the directory or a file cannot be read, or [`CodegenError::Schema`] if a file is invalid.
pub fn read_schemas() -> Result<Vec<Api>, CodegenError> {
    let dir = protocol_dir().join("schema");
    let entries = fs::read_dir(&dir).map_err(|source| CodegenError::Read { path: dir.clone(), source })?;
    let mut apis = Vec::new();
    for entry in entries {
        let path = entry.map_err(|source| CodegenError::Read { path: dir.clone(), source })?.path();
        if path.extension().is_some_and(|extension| extension == "txt") {
            let text = fs::read_to_string(&path).map_err(|source| CodegenError::Read { path: path.clone(), source })?;
            apis.push(parse::parse(&text).map_err(|source| CodegenError::Schema { path, source })?);
        }
    }
    apis.sort_by_key(|api| api.key);
    Ok(apis)
}

/// Generates the contents of all files in `protocol/src/messages` without writing them.
///
/// # Errors
/// Those of [`read_schemas`]. Also fails if `rustfmt` cannot be run, rejects the code, or prints invalid UTF-8.
pub fn generate() -> Result<Vec<SourceFile>, CodegenError> {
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
fn run_rustfmt(source: &str) -> Result<String, CodegenError> {
    let mut rustfmt = Command::new("rustfmt")
        .args(["--edition", "2024", "--config-path"])
        .arg(protocol_dir().join("../rustfmt.toml"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(CodegenError::RunRustfmt)?;
    // rustfmt reads all of its input before it writes any output, so the two pipes cannot deadlock.
    rustfmt.stdin.take().expect("stdin is piped").write_all(source.as_bytes()).map_err(CodegenError::RunRustfmt)?;
    let output = rustfmt.wait_with_output().map_err(CodegenError::RunRustfmt)?;
    if !output.status.success() {
        return Err(CodegenError::RustfmtRejected(source.to_owned()));
    }
    String::from_utf8(output.stdout).map_err(CodegenError::RustfmtOutput)
}
