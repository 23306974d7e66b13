//! The error type of all commands. Its variant determines the exit code.

use std::fmt;

use sakia_bench::error::BenchError;
use sakia_client::ClientError;
use sakia_mirror::MirrorError;

/// An error with a one-line message for the user.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The command did not start, because the configuration, the machine or the arguments are unsuitable. Exit code 2.
    #[error("{0}")]
    Invalid(String),
    /// The command failed while running. Exit code 1.
    #[error("{0}")]
    Failed(String),
    /// The command worked, and its result is bad news that scripts can tell from a failure by the exit code.
    #[error("{reason}")]
    Verdict { reason: String, exit_code: u8 },
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::InvalidArgument(reason) => Self::Invalid(reason),
            error => Self::failed(error),
        }
    }
}

impl From<MirrorError> for CliError {
    fn from(error: MirrorError) -> Self {
        match error {
            MirrorError::Target(error) => error.into(),
            MirrorError::Failed(reason) => Self::Failed(reason),
        }
    }
}

impl From<BenchError> for CliError {
    fn from(error: BenchError) -> Self {
        match error {
            BenchError::Invalid(reason) => Self::Invalid(reason),
            BenchError::Failed(reason) => Self::Failed(reason),
            BenchError::Client(error) => error.into(),
        }
    }
}

impl CliError {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) => 1,
            Self::Invalid(_) => 2,
            Self::Verdict { exit_code, .. } => *exit_code,
        }
    }

    pub fn invalid(reason: impl fmt::Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    /// Converts a failed check of the machine's capabilities.
    pub fn preflight(reason: sakia_io::PreflightError) -> Self {
        if reason.is_permanent() { Self::invalid(reason) } else { Self::failed(reason) }
    }

    pub fn failed(reason: impl fmt::Display) -> Self {
        Self::Failed(reason.to_string())
    }

    /// Combines several errors into one. Returns `Ok` if there are none.
    pub(crate) fn combine(failures: &[Self]) -> Result<(), Self> {
        if failures.is_empty() {
            return Ok(());
        }
        Err(Self::failed(failures.iter().map(Self::to_string).collect::<Vec<_>>().join("; ")))
    }
}
