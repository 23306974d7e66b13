//! Child processes, temporary directories and Ctrl-C.
//!
//! A signal only sets [`INTERRUPT`]. Every load and every wait then ends with an error, and the destructors on the way
//! out kill the processes and delete the directories. If this program is killed, the kernel kills its children.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use sakia_bench::error::BenchError;
use sakia_bench::local::Process;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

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

/// Starts the program of `server`, with its arguments and environment, on the CPUs in the list `cpus`. The process has
/// the name of its log. Call this on the main thread, because the kernel kills the process when the calling thread
/// exits.
pub(crate) fn start_on(server: &Command, cpus: &str, log: &Path) -> Result<Process, BenchError> {
    // Both wrappers replace themselves with the next program, so the process ID is the server's.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "taskset", "--cpu-list", cpus]).arg(server.get_program());
    for (name, value) in server.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.args(server.get_args());
    Process::start(&log.file_stem().unwrap_or_default().to_string_lossy(), command, log, None)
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
