//! The error type of all commands. Its variant determines the exit code.

use std::fmt;

/// An error with a one-line message for the user.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The command did not start, because the configuration, the machine or the arguments are unsuitable. Exit code 2.
    Refused(String),
    /// The command failed while running. Exit code 1.
    Failed(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Refused(why) | Self::Failed(why)) = self;
        f.write_str(why)
    }
}

impl Failure {
    pub(crate) fn refused(why: impl fmt::Display) -> Self {
        Self::Refused(why.to_string())
    }

    /// Converts a failed check of the machine's capabilities.
    pub(crate) fn preflight(why: sakia_io::PreflightError) -> Self {
        if why.is_final() { Self::refused(why) } else { Self::failed(why) }
    }

    pub(crate) fn failed(why: impl fmt::Display) -> Self {
        Self::Failed(why.to_string())
    }

    /// Combines several errors into one. Returns `Ok` if there are none.
    pub(crate) fn of_all(failures: &[Self]) -> Result<(), Self> {
        if failures.is_empty() {
            return Ok(());
        }
        Err(Self::failed(failures.iter().map(Self::to_string).collect::<Vec<_>>().join("; ")))
    }
}
