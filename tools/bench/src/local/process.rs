//! Starts, watches and stops one server.
//!
//! The server's standard input is a pipe that this process holds. Closing it asks a server with `--input watched` to
//! shut down, and the kernel closes it however this process dies. The server has its own process group, so Ctrl-C
//! reaches only this process, which then decides the order of the shutdown.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::error::BenchError;

/// The end of the log that the error about an exit includes.
const TAIL_LINES: usize = 5;
const TAIL_BYTES: u64 = 4000;

/// A child process that is killed when this is dropped.
pub struct Process {
    name: String,
    command: Command,
    child: Child,
    log: PathBuf,
    /// The position in the log at which the output of the first start begins.
    log_start: u64,
}

impl Process {
    /// Runs `command`, and appends its output to `log`. `stdout` replaces the log as the standard output.
    ///
    /// # Errors
    /// Fails if the log cannot be opened, or the program cannot be run.
    pub fn start(name: &str, mut command: Command, log: &Path, stdout: Option<Stdio>) -> Result<Self, BenchError> {
        let start = move || {
            let file = OpenOptions::new().create(true).append(true).open(log)?;
            let log_start = file.metadata()?.len();
            command.stdout(stdout.map_or_else(|| file.try_clone().map(Stdio::from), Ok)?);
            let child = command.stdin(Stdio::piped()).stderr(file).process_group(0).spawn()?;
            Ok(Self { name: name.to_owned(), command, child, log: log.to_owned(), log_start })
        };
        start().map_err(|error: io::Error| BenchError::with_context(format!("cannot start {name}"), error))
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns how the process has ended, as in "was killed by signal 9", or `None` while it runs.
    pub fn exit(&mut self) -> Option<String> {
        let status = self.child.try_wait().ok()??;
        Some(match status.signal() {
            Some(signal) => format!("was killed by signal {signal}"),
            None => format!("exited with code {}", status.code()?),
        })
    }

    /// # Errors
    /// Fails with the end of the log if the process has exited.
    pub fn check_running(&mut self) -> Result<(), BenchError> {
        let Some(exit) = self.exit() else { return Ok(()) };
        let length = self.log.metadata().map_or(0, |metadata| metadata.len());
        let lines: Vec<String> = self.lines_from(length.saturating_sub(TAIL_BYTES).max(self.log_start)).collect();
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
        Err(BenchError::new(format!("{} {exit}:\n{tail}", self.name)))
    }

    /// Returns the lines that the process has logged.
    pub fn log_lines(&self) -> impl Iterator<Item = String> + use<> {
        self.lines_from(self.log_start)
    }

    fn lines_from(&self, position: u64) -> impl Iterator<Item = String> + use<> {
        let file = File::open(&self.log).and_then(|mut file| file.seek(SeekFrom::Start(position)).map(|_| file));
        let lines = file.into_iter().flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));
        lines.map(|line| String::from_utf8_lossy(&line).into_owned())
    }

    /// Requests a clean shutdown without waiting for it.
    pub fn request_shutdown(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub fn kill(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the process and runs the same command again, without waiting until it is ready.
    ///
    /// # Errors
    /// Fails if the program cannot be run.
    pub fn restart(&mut self) -> Result<(), BenchError> {
        self.kill();
        let failed = |error| BenchError::with_context(format!("cannot restart {}", self.name), error);
        self.child = self.command.spawn().map_err(failed)?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_is_reported_with_the_end_of_its_own_log_and_dropping_kills() {
        let log = std::env::temp_dir().join(format!("sakia-process-{}.log", std::process::id()));
        std::fs::write(&log, "an earlier run\n").unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "read line; echo port is in use >&2; exit 3"]);
        let mut process = Process::start("server", command, &log, None).unwrap();
        process.check_running().unwrap();
        process.request_shutdown();
        process.child.wait().unwrap();
        assert_eq!(process.check_running().unwrap_err().to_string(), "server exited with code 3:\nport is in use");

        process.restart().unwrap();
        let id = process.id();
        drop(process);
        assert!(crate::cpu_time::ProcessTimes::read(id).is_none());
        std::fs::remove_file(log).unwrap();
    }
}
