//! Asks the user for a confirmation or a password. Prompts go to standard error.

use std::env;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use clap::Args;
use sakia_io::user_file;
use sakia_security::Secret;

use crate::error::CliError;

/// The `--yes` of a command that deletes data or cannot be undone.
#[derive(Args, Clone, Copy)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
}

impl ConfirmArgs {
    pub(crate) fn is_confirmed(self) -> bool {
        self.yes
    }

    /// Asks `question` unless `--yes` was given. Call it before the first change.
    ///
    /// # Errors
    /// [`CliError::Invalid`] without a terminal, and [`CliError::Failed`] unless the reply is yes.
    pub(crate) fn confirm(self, question: &str) -> Result<(), CliError> {
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(CliError::invalid(format!(
                "{question} Standard input is not a terminal, so pass --yes to confirm; nothing was changed"
            )));
        }
        eprint!("{question} [y/N] ");
        match read_line()?.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(CliError::failed("cancelled; nothing was changed")),
        }
    }
}

fn read_line() -> Result<String, CliError> {
    let read = || {
        let mut line = Vec::new();
        io::stdin().lock().take(user_file::FILE_BYTES_MAX + 1).read_until(b'\n', &mut line)?;
        user_file::decode(&user_file::read_at_most(line.as_slice(), user_file::FILE_BYTES_MAX)?)
    };
    read().map_err(|error| CliError::invalid(format!("cannot read a line of standard input: {error}")))
}

/// The sources of a password other than the terminal. There is no argument for the password itself, because other
/// users can see arguments.
#[derive(Args)]
#[group(multiple = false)]
pub(crate) struct PasswordArgs {
    /// Read the password from the first line of standard input
    #[arg(long)]
    password_stdin: bool,
    /// Read the password from the first line of a file
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Read the password from an environment variable
    #[arg(long, value_name = "VARIABLE")]
    password_env: Option<String>,
}

impl PasswordArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.password_stdin || self.password_file.is_some() || self.password_env.is_some()
    }

    /// Reads the password of `user` from the chosen source, or else asks for it twice. It is never empty.
    pub(crate) fn read(&self, user: &str) -> Result<Secret, CliError> {
        let text = if let Some(path) = &self.password_file {
            user_file::read_text(path)
                .map_err(|error| CliError::invalid(format!("cannot read {}: {error}", path.display())))?
        } else if let Some(name) = &self.password_env {
            // The argument is not repeated, because it may be the password by mistake.
            env::var(name).map_err(|_| CliError::invalid("the variable that --password-env names is not set"))?
        } else if io::stdin().is_terminal() {
            ask_for_password(user)?
        } else if self.password_stdin {
            read_line()?
        } else {
            let options = "--password-stdin, --password-file or --password-env";
            return Err(CliError::invalid(format!("standard input is not a terminal; pass {options}")));
        };
        let password = text.split(['\r', '\n']).next().filter(|line| !line.is_empty());
        password.map(Secret::new).ok_or_else(|| CliError::invalid("the password is empty"))
    }
}

fn ask_for_password(user: &str) -> Result<String, CliError> {
    let ask = |prompt: &str| {
        eprint!("{prompt}: ");
        read_line().inspect(|_| eprintln!())
    };
    set_terminal_mode("-echo")?;
    let replies = ask(&format!("Password for {user}")).and_then(|first| Ok((first, ask("Repeat the password")?)));
    set_terminal_mode("echo")?;
    let (first, second) = replies?;
    if first == second { Ok(first) } else { Err(CliError::invalid("the passwords differ")) }
}

/// Changes a setting of the terminal. After Ctrl-C, the shell restores its own settings.
fn set_terminal_mode(mode: &str) -> Result<(), CliError> {
    match Command::new("stty").arg(mode).stdin(Stdio::inherit()).status() {
        Ok(status) if status.success() => Ok(()),
        _ => Err(CliError::invalid("cannot hide the input with `stty`; pass --password-file or --password-env")),
    }
}

/// Returns a random password or token of 32 hexadecimal digits, which no file format or shell needs to quote.
pub fn generate_password() -> Secret {
    Secret::new(format!("{:032x}", u128::from_be_bytes(sakia_client::secure_random())))
}
