//! Child processes whose output is redirected to a file.
//!
//! A child never outlives this program: dropping a [`Process`] stops it. If this program is killed, the kernel signals
//! the child, provided that `setpriv` is installed to request that with `--pdeathsig`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::BenchError;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of bytes from the end of a process's output that are included in error messages.
const TAIL_BYTES: usize = 1500;

/// How a process is stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StopMode {
    /// Sends SIGTERM, then SIGKILL after a timeout. This suits a process that has children of its own or data to keep.
    Terminate,
    /// Sends SIGKILL immediately.
    Kill,
}

/// A child process that is stopped when this value is dropped.
pub(crate) struct Process {
    name: String,
    child: Child,
    output: PathBuf,
    stop_mode: StopMode,
}

const TERMINATE_TIMEOUT: Duration = Duration::from_secs(15);

impl Process {
    /// Starts `argv[0]` with the remaining elements as its arguments, and redirects its output to the file `output`.
    pub(crate) fn start(name: &str, argv: &[String], output: &Path, stop_mode: StopMode) -> Result<Self, BenchError> {
        let failed = |error: io::Error| BenchError::with_context(format!("failed to start {name}"), error);
        let file = File::create(output).map_err(failed)?;
        let (program, arguments) = argv.split_first().expect("the command is not empty");
        let mut command = command_with_death_signal(program, stop_mode);
        command.args(arguments).stdin(Stdio::null()).stdout(file.try_clone().map_err(failed)?).stderr(file);
        let child = command.spawn().map_err(failed)?;
        Ok(Self { name: name.to_owned(), child, output: output.to_owned(), stop_mode })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns everything that the process has printed so far.
    pub(crate) fn read_output(&self) -> String {
        std::fs::read(&self.output).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Polls the output until `parse` returns a value.
    ///
    /// # Errors
    /// Fails if the process exits or `timeout` expires first.
    pub(crate) fn wait_for<T>(
        &mut self,
        timeout: Duration,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<T, BenchError> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(value) = parse(&self.read_output()) {
                return Ok(value);
            }
            self.check_running()?;
            if Instant::now() > deadline {
                return Err(self.error_with_output("did not become ready in time"));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns an error if the process has exited.
    pub(crate) fn check_running(&mut self) -> Result<(), BenchError> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(self.error_with_output(&format!("exited ({status})"))),
            Err(error) => Err(BenchError::with_context(&self.name, error)),
        }
    }

    fn error_with_output(&self, problem: &str) -> BenchError {
        let text = self.read_output();
        let start = text.len().saturating_sub(TAIL_BYTES);
        let tail = text.get(start..).unwrap_or(&text);
        BenchError::new(format!("{} {problem}; its output ends with:\n{tail}", self.name))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(Some(_))) {
            return;
        }
        if self.stop_mode == StopMode::Terminate {
            let _ = Command::new("kill").args(["-TERM", &self.child.id().to_string()]).status();
            let deadline = Instant::now() + TERMINATE_TIMEOUT;
            while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
                thread::sleep(POLL_INTERVAL);
            }
        }
        // An error here means that the process has just exited by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Builds a command whose process receives a signal when this program dies. `setpriv` executes the program in place, so
/// the process ID stays the same.
fn command_with_death_signal(program: &str, stop_mode: StopMode) -> Command {
    if !Path::new("/usr/bin/setpriv").exists() {
        return Command::new(program);
    }
    let signal = match stop_mode {
        StopMode::Terminate => "TERM",
        StopMode::Kill => "KILL",
    };
    let mut command = Command::new("/usr/bin/setpriv");
    command.args(["--pdeathsig", signal, "--", program]);
    command
}

const CHRT: &str = "/usr/bin/chrt";

/// Returns the command prefix that runs a program at idle scheduling priority, or an empty prefix if `chrt` is not
/// installed. It is used for programs that would run on a separate machine in production.
pub(crate) fn idle_priority_prefix() -> &'static [&'static str] {
    if Path::new(CHRT).exists() { &[CHRT, "--idle", "0"] } else { &[] }
}

/// Gives all threads of a running process idle scheduling priority.
pub(crate) fn deprioritize_process(pid: u32) {
    set_idle_priority(&["--all-tasks"], &pid.to_string());
}

/// Gives the calling thread idle scheduling priority.
pub(crate) fn deprioritize_current_thread() {
    if let Ok(link) = std::fs::read_link("/proc/thread-self")
        && let Some(id) = link.file_name().and_then(|name| name.to_str())
    {
        set_idle_priority(&[], id);
    }
}

fn set_idle_priority(options: &[&str], id: &str) {
    // Errors are ignored: without `chrt` the results are noisier but still valid.
    let _ = Command::new(CHRT).args(options).args(["--idle", "--pid", "0", id]).status();
}

/// Flushes all written data to the disks, including their write caches.
pub(crate) fn sync() -> Result<(), BenchError> {
    output_of(&["sync".to_owned()], Duration::from_mins(10)).map(drop)
}

/// Runs a program to completion and returns its standard output.
///
/// # Errors
/// Fails if the program cannot be started, exits with an error, or is still running after `timeout`, in which case it
/// is killed.
pub(crate) fn output_of(argv: &[String], timeout: Duration) -> Result<String, BenchError> {
    let (program, arguments) = argv.split_first().expect("the command is not empty");
    let failed = |error: io::Error| BenchError::with_context(program, error);
    let mut command = command_with_death_signal(program, StopMode::Kill);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let mut child = command.spawn().map_err(failed)?;
    let mut stdout = child.stdout.take().expect("stdout is piped");
    let reader = thread::spawn(move || io::read_to_string(&mut stdout));
    let deadline = Instant::now() + timeout;
    let status = loop {
        if let Some(status) = child.try_wait().map_err(failed)? {
            break status;
        }
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            return Err(BenchError::new(format!("{program} did not exit within {} s", timeout.as_secs())));
        }
        thread::sleep(POLL_INTERVAL);
    };
    let text = reader.join().map_err(|_| BenchError::new("a reader thread panicked"))?.map_err(failed)?;
    if status.success() { Ok(text) } else { Err(BenchError::new(format!("{program} failed ({status}): {text}"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_args(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn output_of_returns_stdout_and_reports_timeouts_and_failures() {
        assert_eq!(output_of(&split_args("echo a b"), Duration::from_secs(10)).unwrap(), "a b\n");
        assert!(output_of(&split_args("sleep 1000"), Duration::from_millis(100)).is_err());
        assert!(output_of(&split_args("false"), Duration::from_secs(10)).is_err());
    }

    #[test]
    fn dropping_a_process_stops_it() {
        let output = std::env::temp_dir().join(format!("sakia-perf-{}", std::process::id()));
        for stop_mode in [StopMode::Terminate, StopMode::Kill] {
            let mut process = Process::start("sleep", &split_args("sleep 1000"), &output, stop_mode).unwrap();
            process.check_running().unwrap();
            let proc_dir = format!("/proc/{}", process.id());
            assert!(Path::new(&proc_dir).exists());
            drop(process);
            assert!(!Path::new(&proc_dir).exists());
        }
        std::fs::remove_file(output).unwrap();
    }
}
