//! Starts, monitors and stops one process of the development cluster.
//!
//! The child's standard input is a pipe that this process holds. Closing it requests a clean shutdown, and the kernel
//! closes it however this process dies. The child has its own process group, so Ctrl-C reaches only the parent, which
//! then controls the shutdown order.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use super::DevArgs;
use super::layout::{ACCESS_KEY, ClusterProcess, Layout};
use super::secure;
use sakia_cli::error::CliError;
use sakia_cli::properties;

/// The number of bytes read from the end of a log when its process fails to start.
const TAIL_BYTES: u64 = 2000;

pub(super) struct Process {
    pub(super) member: ClusterProcess,
    child: Child,
    /// The position in the log file at which the output of this process begins.
    log_start: u64,
    exit_status: Option<ExitStatus>,
}

impl Process {
    pub(super) fn start(member: ClusterProcess, layout: &Layout, args: &DevArgs) -> Result<Self, CliError> {
        let name = member.name();
        let failed = |error: std::io::Error| CliError::failed(format!("cannot start {name}: {error}"));
        let log = OpenOptions::new().create(true).append(true).open(layout.log_file(member)).map_err(failed)?;
        let log_start = log.metadata().map_err(failed)?.len();
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        match member {
            ClusterProcess::Bucket => {
                // Use a subdirectory, because the given directory may contain other files.
                let dir = args.bucket_data.as_ref().map(|named| named.join("sakia-bucket"));
                command.arg("bucket").arg("--data").arg(dir.unwrap_or_else(|| layout.dir(member)));
                command.args(["--port", &layout.port(member).to_string()]);
                command.args(args.store.bucket_options());
                if layout.is_secure {
                    command.arg("--secret-key-file").arg(secure::path(layout, secure::BUCKET_KEY_FILE));
                }
            }
            ClusterProcess::Console => {
                command.arg("console").arg("--command-config").arg(layout.properties_file(member));
                command.args(["--bootstrap-server", &layout.bootstrap_servers()]);
                command.args(["--listen", &layout.address(member).to_string()]);
            }
            ClusterProcess::Controller | ClusterProcess::Broker(_) => {
                command.arg("server").arg("--config").arg(layout.properties_file(member));
            }
        }
        command.args(["--input", "watched"]);
        // The generated config files are complete. Environment variables meant for another broker or bucket must not
        // override them.
        for (variable, _) in std::env::vars_os() {
            let name = variable.to_string_lossy();
            if properties::is_config(&name) || name.starts_with("AWS_") {
                command.env_remove(&variable);
            }
        }
        command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", secure::bucket_key(layout)?.expose());
        command.stdin(Stdio::piped()).stdout(log.try_clone().map_err(failed)?).stderr(log).process_group(0);
        let child = command.spawn().map_err(failed)?;
        Ok(Self { member, child, log_start, exit_status: None })
    }

    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns why the process has fallen back to the epoll driver, if its log says that it has.
    pub(super) fn fallback_cause(&self, layout: &Layout) -> Option<String> {
        let mut log = File::open(layout.log_file(self.member)).ok()?;
        log.seek(SeekFrom::Start(self.log_start)).ok()?;
        let mut lines = BufReader::new(log).lines().map_while(Result::ok);
        lines.find_map(|line| Some(line.split_once(sakia_io::FALLBACK_WARNING)?.1.trim().to_owned()))
    }

    /// Returns the exit status the first time that the process is found to have exited.
    pub(super) fn poll_exit(&mut self) -> Option<ExitStatus> {
        if self.exit_status.is_some() {
            return None;
        }
        self.exit_status = self.child.try_wait().unwrap_or(None);
        self.exit_status
    }

    pub(super) fn has_exited(&mut self) -> bool {
        let _ = self.poll_exit();
        self.exit_status.is_some()
    }

    /// Requests a clean shutdown without waiting for it.
    pub(super) fn request_shutdown(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(super) fn kill(&mut self) {
        // An error means that the process has just exited on its own.
        let _ = self.child.kill();
        self.exit_status = self.child.wait().ok();
    }
}

/// Describes an exit status, for example "was killed by signal 9".
pub(super) fn describe(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "exited".to_owned(),
    }
}

/// Returns the last lines of a log file.
pub(super) fn tail(log: &Path) -> String {
    let read = || -> std::io::Result<String> {
        let mut file = File::open(log)?;
        let start = file.metadata()?.len().saturating_sub(TAIL_BYTES);
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(5)..].join("\n")
}
