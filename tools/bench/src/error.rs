//! The error type of benchmark runs.

use std::fmt;

/// A fatal benchmark error with a one-line message. It has no variants, because every error ends the run in the same
/// way.
#[derive(Debug)]
pub struct BenchError(String);

impl BenchError {
    pub fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }

    /// Creates an error with the message `context: error`.
    pub fn with_context(context: impl fmt::Display, error: impl fmt::Display) -> Self {
        Self(format!("{context}: {error}"))
    }
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BenchError {}
