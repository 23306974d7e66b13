//! Child processes, temporary directories and Ctrl-C.
//!
//! A signal only sets [`INTERRUPT`]. Every load and every wait then ends with an error, and the destructors on the way
//! out kill the processes and delete the directories. If this program is killed, the kernel kills its children.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use sakia_bench::error::BenchError;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The number of lines from the end of a process's log that an error message includes.
const LOG_TAIL_LINES: usize = 15;

/// Whether a signal has asked this program to stop.
pub(crate) static INTERRUPT: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

pub(crate) fn handle_signals() -> Result<(), BenchError> {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&INTERRUPT))
            .map_err(|error| BenchError::with_context("failed to install a signal handler", error))?;
    }
    Ok(())
}

pub(crate) fn check_interrupt() -> Result<(), BenchError> {
    if INTERRUPT.load(Ordering::Relaxed) { Err(BenchError::new("interrupted")) } else { Ok(()) }
}

/// Polls until `is_done` returns true. `condition` describes it in the error message for a timeout.
pub(crate) fn wait_until(
    condition: &str,
    mut is_done: impl FnMut() -> Result<bool, BenchError>,
) -> Result<(), BenchError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        check_interrupt()?;
        if is_done()? {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(BenchError::new(format!("timed out waiting until {condition}")));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Runs a command to completion and returns its standard output.
pub(crate) fn output_of(command: &mut Command) -> Result<String, BenchError> {
    let program = command.get_program().display().to_string();
    let output =
        command.output().map_err(|error| BenchError::with_context(format!("failed to run {program}"), error))?;
    check_interrupt()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(BenchError::new(format!("{program} failed ({}):\n{stdout}{stderr}", output.status)));
    }
    Ok(stdout.into_owned())
}

/// Writes all dirty pages to the disks.
pub(crate) fn sync() -> Result<(), BenchError> {
    output_of(&mut Command::new("sync")).map(drop)
}

pub(crate) fn write_file(path: &Path, content: impl AsRef<[u8]>) -> Result<(), BenchError> {
    fs::write(path, content)
        .map_err(|error| BenchError::with_context(format!("failed to write {}", path.display()), error))
}

/// Returns the entries of a directory, or nothing if it cannot be read.
pub(crate) fn list_dir(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// A server that is killed when this value is dropped.
pub(crate) struct Process {
    command: Command,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts the program of `server`, with its arguments and environment, on the CPUs in the list `cpus`. Call this on
    /// the main thread, because the kernel kills the process when the calling thread exits.
    pub(crate) fn start(server: &Command, cpus: &str, log: PathBuf) -> Result<Self, BenchError> {
        let failed = |error| BenchError::with_context(format!("failed to create {}", log.display()), error);
        let file = File::create(&log).map_err(failed)?;
        // Both wrappers replace themselves with the next program, so the process ID is the server's.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "taskset", "--cpu-list", cpus]).arg(server.get_program());
        command.args(server.get_args()).envs(server.get_envs().filter_map(|(name, value)| Some((name, value?))));
        // In its own process group, the server does not receive the terminal's Ctrl-C.
        command.process_group(0).stdin(Stdio::null()).stdout(file.try_clone().map_err(failed)?).stderr(file);
        Ok(Self { child: spawn(&mut command)?, command, log })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn kill(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends the signal with this name, without its `SIG`.
    pub(crate) fn signal(&self, name: &str) -> Result<(), BenchError> {
        output_of(Command::new("sh").args(["-c", &format!("kill -s {name} {}", self.id())])).map(drop)
    }

    /// Requests a clean shutdown with SIGTERM, and waits until the process has exited successfully.
    pub(crate) fn stop(&mut self) -> Result<(), BenchError> {
        self.signal("TERM")?;
        let status =
            self.child.wait().map_err(|error| BenchError::with_context("failed to wait for a server", error))?;
        if status.success() { Ok(()) } else { self.check_running() }
    }

    /// Starts the same command again. The new process may not be ready yet when this returns.
    pub(crate) fn restart(&mut self) -> Result<(), BenchError> {
        self.kill();
        self.child = spawn(&mut self.command)?;
        Ok(())
    }

    /// Fails with the end of the process's log if it has exited.
    pub(crate) fn check_running(&mut self) -> Result<(), BenchError> {
        let Ok(Some(status)) = self.child.try_wait() else { return Ok(()) };
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
        let name = self.log.file_stem().unwrap_or(OsStr::new("a process")).display();
        Err(BenchError::new(format!("{name} exited ({status}); its log ends with:\n{tail}")))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn spawn(command: &mut Command) -> Result<Child, BenchError> {
    command.spawn().map_err(|error| BenchError::with_context("failed to run setpriv, which is in util-linux", error))
}

/// A new directory that is deleted with its content when this value is dropped.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    pub(crate) fn create_in(parent: &Path) -> Result<Self, BenchError> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let name = format!("sakia-perf-{}-{}", std::process::id(), CREATED.fetch_add(1, Ordering::Relaxed));
        let path = fs::create_dir_all(parent).and_then(|()| parent.canonicalize()).map(|parent| parent.join(name));
        path.and_then(|path| fs::create_dir(&path).map(|()| Self(path))).map_err(|error| {
            BenchError::with_context(format!("failed to create a directory in {}", parent.display()), error)
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("sakia-perf: failed to delete {}: {error}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::CpuSets;

    fn start_shell(script: &str, dir: &TempDir) -> Process {
        let cpus = CpuSets::detect().unwrap().all;
        Process::start(Command::new("sh").args(["-c", script]), &cpus, dir.path().join("server.log")).unwrap()
    }

    #[test]
    fn dropping_removes_the_process_and_the_directory() {
        let dir = TempDir::create_in(&std::env::temp_dir()).unwrap();
        let process = start_shell("exec sleep 1000", &dir);
        let paths = [PathBuf::from(format!("/proc/{}", process.id())), dir.path().to_owned()];
        assert!(paths.iter().all(|path| path.exists()));
        drop((process, dir));
        assert!(!paths.iter().any(|path| path.exists()));
    }

    #[test]
    fn exit_is_reported_with_the_end_of_the_log() {
        let dir = TempDir::create_in(&std::env::temp_dir()).unwrap();
        let mut process = start_shell("echo port is in use >&2; exit 3", &dir);
        let error = wait_until("it exits", || process.check_running().map(|()| false)).unwrap_err().to_string();
        assert!(error.starts_with("server exited") && error.ends_with("port is in use"), "{error}");
    }
}
