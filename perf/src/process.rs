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

use crate::failure::Failure;

const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Number of bytes from the end of a process's output that are included in error messages.
const TAIL_BYTES: usize = 1500;

/// How a process is stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EndBy {
    /// Sends SIGTERM, then SIGKILL after a timeout. This suits a process that has children of its own or data to keep.
    Asking,
    /// Sends SIGKILL immediately.
    Killing,
}

/// A child process that is stopped when this value is dropped.
pub(crate) struct Process {
    name: String,
    child: Child,
    output: PathBuf,
    end_by: EndBy,
}

const ASKED_TO_END_WITHIN: Duration = Duration::from_secs(15);

impl Process {
    /// Starts `argv[0]` with the remaining elements as its arguments, and redirects its output to the file `output`.
    pub(crate) fn start(name: &str, words: &[String], output: &Path, end_by: EndBy) -> Result<Self, Failure> {
        let failed = |error: io::Error| Failure::of(format!("failed to start {name}"), error);
        let file = File::create(output).map_err(failed)?;
        let (program, arguments) = words.split_first().expect("the command is not empty");
        let mut command = bound_to_us(program, end_by);
        command.args(arguments).stdin(Stdio::null()).stdout(file.try_clone().map_err(failed)?).stderr(file);
        let child = command.spawn().map_err(failed)?;
        Ok(Self { name: name.to_owned(), child, output: output.to_owned(), end_by })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns everything that the process has printed so far.
    pub(crate) fn printed(&self) -> String {
        std::fs::read(&self.output).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Polls the output until `parse` returns a value.
    ///
    /// # Errors
    /// Fails if the process exits or `timeout` expires first.
    pub(crate) fn wait_for<T>(&mut self, limit: Duration, seen: impl Fn(&str) -> Option<T>) -> Result<T, Failure> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(found) = seen(&self.printed()) {
                return Ok(found);
            }
            self.must_run()?;
            if Instant::now() > deadline {
                return Err(self.told("did not become ready in time"));
            }
            thread::sleep(LOOK_EVERY);
        }
    }

    /// Returns an error if the process has exited.
    pub(crate) fn must_run(&mut self) -> Result<(), Failure> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(self.told(&format!("exited ({status})"))),
            Err(error) => Err(Failure::of(&self.name, error)),
        }
    }

    fn told(&self, what: &str) -> Failure {
        let printed = self.printed();
        let start = printed.len().saturating_sub(TAIL_BYTES);
        let tail = printed.get(start..).unwrap_or(&printed);
        Failure::new(format!("{} {what}; its output ends with:\n{tail}", self.name))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(Some(_))) {
            return;
        }
        if self.end_by == EndBy::Asking {
            let _ = Command::new("kill").args(["-TERM", &self.child.id().to_string()]).status();
            let deadline = Instant::now() + ASKED_TO_END_WITHIN;
            while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
                thread::sleep(LOOK_EVERY);
            }
        }
        // An error here means that the process has just exited by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Builds a command whose process receives a signal when this program dies. `setpriv` executes the program in place, so
/// the process ID stays the same.
fn bound_to_us(program: &str, end_by: EndBy) -> Command {
    if !Path::new("/usr/bin/setpriv").exists() {
        return Command::new(program);
    }
    let signal = match end_by {
        EndBy::Asking => "TERM",
        EndBy::Killing => "KILL",
    };
    let mut command = Command::new("/usr/bin/setpriv");
    command.args(["--pdeathsig", signal, "--", program]);
    command
}

const CHRT: &str = "/usr/bin/chrt";

/// Returns the command prefix that runs a program at idle scheduling priority, or an empty prefix if `chrt` is not
/// installed. It is used for programs that would run on a separate machine in production.
pub(crate) fn yielding() -> &'static [&'static str] {
    if Path::new(CHRT).exists() { &[CHRT, "--idle", "0"] } else { &[] }
}

/// Gives all threads of a running process idle scheduling priority.
pub(crate) fn let_process_yield(pid: u32) {
    let_yield(&["--all-tasks"], &pid.to_string());
}

/// Gives the calling thread idle scheduling priority.
pub(crate) fn let_thread_yield() {
    if let Ok(link) = std::fs::read_link("/proc/thread-self")
        && let Some(id) = link.file_name().and_then(|name| name.to_str())
    {
        let_yield(&[], id);
    }
}

fn let_yield(options: &[&str], id: &str) {
    // Errors are ignored: without `chrt` the results are noisier but still valid.
    let _ = Command::new(CHRT).args(options).args(["--idle", "--pid", "0", id]).status();
}

/// Flushes all written data to the disks, including their write caches.
pub(crate) fn sync() -> Result<(), Failure> {
    output_of(&["sync".to_owned()], Duration::from_mins(10)).map(drop)
}

/// Runs a program to completion and returns its standard output.
///
/// # Errors
/// Fails if the program cannot be started, exits with an error, or is still running after `timeout`, in which case it
/// is killed.
pub(crate) fn output_of(words: &[String], limit: Duration) -> Result<String, Failure> {
    let (program, arguments) = words.split_first().expect("the command is not empty");
    let failed = |error: io::Error| Failure::of(program, error);
    let mut command = bound_to_us(program, EndBy::Killing);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let mut child = command.spawn().map_err(failed)?;
    let mut stdout = child.stdout.take().expect("stdout is piped");
    let reader = thread::spawn(move || io::read_to_string(&mut stdout));
    let deadline = Instant::now() + limit;
    let status = loop {
        if let Some(status) = child.try_wait().map_err(failed)? {
            break status;
        }
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            return Err(Failure::new(format!("{program} did not exit within {} s", limit.as_secs())));
        }
        thread::sleep(LOOK_EVERY);
    };
    let text = reader.join().map_err(|_| Failure::new("a reader thread panicked"))?.map_err(failed)?;
    if status.success() { Ok(text) } else { Err(Failure::new(format!("{program} failed ({status}): {text}"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn output_of_returns_stdout_and_reports_timeouts_and_failures() {
        assert_eq!(output_of(&words("echo a b"), Duration::from_secs(10)).unwrap(), "a b\n");
        assert!(output_of(&words("sleep 1000"), Duration::from_millis(100)).is_err());
        assert!(output_of(&words("false"), Duration::from_secs(10)).is_err());
    }

    #[test]
    fn dropping_a_process_stops_it() {
        let output = std::env::temp_dir().join(format!("sakia-perf-{}", std::process::id()));
        for end_by in [EndBy::Asking, EndBy::Killing] {
            let mut process = Process::start("sleep", &words("sleep 1000"), &output, end_by).unwrap();
            process.must_run().unwrap();
            let folder = format!("/proc/{}", process.id());
            assert!(Path::new(&folder).exists());
            drop(process);
            assert!(!Path::new(&folder).exists());
        }
        std::fs::remove_file(output).unwrap();
    }
}
