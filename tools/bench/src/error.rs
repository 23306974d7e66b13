//! The error type of benchmark runs.

use std::fmt::Display;

use sakia_client::ClientError;

/// A fatal benchmark error with a one-line message.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The options or the workload are wrong, and no load was started.
    #[error("{0}")]
    Invalid(String),
    /// The benchmark failed while it was running.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl BenchError {
    pub fn new(message: impl Into<String>) -> Self {
        Self::Failed(message.into())
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    pub fn with_context(context: impl Display, error: impl Display) -> Self {
        Self::Failed(format!("{context}: {error}"))
    }

    /// Names the cluster that the error is about, and keeps the kind of error.
    pub(crate) fn with_prefix(self, cluster: &str) -> Self {
        match self {
            Self::Invalid(message) => Self::Invalid(format!("{cluster}: {message}")),
            error => Self::with_context(cluster, error),
        }
    }
}
