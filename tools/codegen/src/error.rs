//! The errors of schema parsing and code generation.

use std::io;
use std::path::PathBuf;
use std::string::FromUtf8Error;

/// The reason why the text of a schema file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    /// The file has no definitions.
    #[error("schema file is empty")]
    Empty,
    /// A line cannot be parsed.
    #[error("line {line}: {reason}")]
    Syntax {
        /// The line number, starting at 1.
        line: usize,
        /// A description of the syntax error.
        reason: &'static str,
    },
    /// Two structs have this name.
    #[error("duplicate struct {0}")]
    DuplicateStruct(String),
    /// A field refers to a struct that the file does not define.
    #[error("{field}: unknown struct {name}")]
    UnknownStruct {
        /// The field, as `Struct::field`.
        field: String,
        /// The name of the undefined struct.
        name: String,
    },
    /// The tag of this field, given as `Struct::field`, is not greater than the previous tag.
    #[error("{0}: tags must be in ascending order")]
    TagOrder(String),
    /// This field, given as `Struct::field`, has a tag in a version that does not support tags.
    #[error("{0}: tagged field in a non-flexible version")]
    TagInNonFlexibleVersion(String),
    /// The request or the response is missing.
    #[error("schema must define a request and a response")]
    MissingMessage,
}

/// The reason why the schemas cannot be read or the code cannot be generated.
#[derive(Debug, thiserror::Error)]
pub enum CodegenError {
    /// The schema directory or a schema file cannot be read.
    #[error("{}: {source}", path.display())]
    Read {
        /// The directory or file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A schema file is invalid.
    #[error("{}: {source}", path.display())]
    Schema {
        /// The schema file.
        path: PathBuf,
        /// The first error in the file.
        source: SchemaError,
    },
    /// The rustfmt process cannot be run.
    #[error("failed to run rustfmt: {0}")]
    RunRustfmt(#[source] io::Error),
    /// The rustfmt process rejected this generated code.
    #[error("rustfmt rejected the generated code:\n{0}")]
    RustfmtRejected(String),
    /// The output of rustfmt is not UTF-8.
    #[error("rustfmt: {0}")]
    RustfmtOutput(#[source] FromUtf8Error),
}
