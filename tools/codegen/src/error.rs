//! The errors of schema parsing and code generation.

use std::io;
use std::path::PathBuf;
use std::string::FromUtf8Error;

/// The reason why the text of a schema file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    #[error("schema file is empty")]
    Empty,
    #[error("line {line}: {reason}")]
    Syntax {
        /// The line number, starting at 1.
        line: usize,
        reason: &'static str,
    },
    #[error("duplicate struct {0}")]
    DuplicateStruct(String),
    #[error("{field}: unknown struct {name}")]
    UnknownStruct {
        /// The field, as `Struct::field`.
        field: String,
        name: String,
    },
    /// The tag of this field, given as `Struct::field`, is not greater than the previous tag.
    #[error("{0}: tags must be in ascending order")]
    TagOrder(String),
    /// This field, given as `Struct::field`, has a tag in a version that does not support tags.
    #[error("{0}: tagged field in a non-flexible version")]
    TagInNonFlexibleVersion(String),
    #[error("schema must define a request and a response")]
    MissingMessage,
}

/// The reason why the schemas cannot be read or the code cannot be generated.
#[derive(Debug, thiserror::Error)]
pub enum CodegenError {
    #[error("{}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Schema { path: PathBuf, source: SchemaError },
    #[error("failed to run rustfmt: {0}")]
    RunRustfmt(#[source] io::Error),
    #[error("rustfmt rejected the generated code:\n{0}")]
    RustfmtRejected(String),
    #[error("rustfmt: {0}")]
    RustfmtOutput(#[source] FromUtf8Error),
}
