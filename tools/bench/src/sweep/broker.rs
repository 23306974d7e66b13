//! Runs the processes of one trial: a broker that is its own controller, and possibly the bundled bucket.
//!
//! Both are the current executable. They are killed when the trial ends, because their data is deleted anyway. If this
//! process dies first, they stop because their standard input is closed.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;

use sakia_client::{Bootstrap, BrokerAddress, Scraper};
use sakia_config::CpuList;
use sakia_remote::limits::ATTEMPT_TIMEOUT;

use super::plan::{Combination, Plan};
use super::scratch::{ScratchDirs, ScratchPrefix};
use super::{Properties, SweepArgs};
use crate::error::BenchError;
use crate::ports::free_ports;

/// The store to which the brokers upload.
pub(super) enum Bucket {
    None,
    /// Each trial runs `sakia bucket`, with its objects in the first log directory.
    Bundled,
    External(ScratchPrefix),
}

impl Bucket {
    pub(super) fn open(args: &SweepArgs) -> Result<Self, BenchError> {
        match &args.bucket {
            _ if args.uses_bundled_bucket() => Ok(Self::Bundled),
            Some(url) => ScratchPrefix::open(url).map(Self::External),
            None => Ok(Self::None),
        }
    }

    /// Deletes the objects that trials have left in an external bucket.
    pub(super) fn empty(&self) -> Result<(), BenchError> {
        let Self::External(scratch) = self else { return Ok(()) };
        let context = format!("failed to delete the objects below {}", scratch.url);
        scratch.delete_objects().map_err(|error| BenchError::with_context(context, error))
    }

    /// Like [`Self::empty`], but first waits for the PUTs of the last broker, which a store can complete after the
    /// broker has been killed.
    pub(super) fn close(self) -> Result<(), BenchError> {
        if let Self::External(_) = self {
            thread::sleep(ATTEMPT_TIMEOUT);
        }
        self.empty()
    }
}

/// Returns the config of a node that forms a cluster of its own on the loopback interface.
pub(super) fn identity(port: u16, controller_port: u16) -> Properties {
    let pairs = [
        ("process.roles", "broker,controller"),
        ("node.id", "1"),
        ("listeners", &format!("PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller_port}")),
        ("controller.quorum.voters", &format!("1@127.0.0.1:{controller_port}")),
        ("controller.quorum.founding.enable", "true"),
        ("offsets.topic.replication.factor", "1"),
        ("group.initial.rebalance.delay.ms", "0"),
    ];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// The processes and directories of a trial. The fields are dropped in order, so the directories go last.
pub(super) struct LocalBroker {
    pub(super) broker: Process,
    pub(super) bucket: Option<Process>,
    _dirs: ScratchDirs,
    port: u16,
    http_port: u16,
}

impl LocalBroker {
    /// Starts the processes and waits until the broker is ready. `pause` is called between two checks, and ends the
    /// wait by failing. Afterwards, the calling thread and the threads that it starts run on the CPUs of the generator.
    pub(super) fn start(
        plan: &Plan,
        combination: &Combination,
        bucket: &Bucket,
        pause: &mut dyn FnMut() -> Result<(), BenchError>,
    ) -> Result<Self, BenchError> {
        let dirs = ScratchDirs::create(&plan.log_dirs)?;
        let [port, controller_port, http_port, bucket_port] = free_ports()?;
        let mut properties = plan.properties.clone();
        properties.extend(identity(port, controller_port));
        properties.extend(combination.properties());
        let mut set = |key: &str, value: &str| properties.insert(key.to_owned(), value.to_owned());
        let log_dirs: Vec<String> = dirs.paths().iter().map(|dir| dir.join("data").display().to_string()).collect();
        set("log.dirs", &log_dirs.join(","));
        set("http.port", &http_port.to_string());

        let mut server = sakia("server")?;
        let mut bundled = None;
        let url = match bucket {
            Bucket::None => None,
            Bucket::External(scratch) => Some(scratch.trial_url()),
            Bucket::Bundled => {
                let mut command = sakia("bucket")?;
                command.arg("--data").arg(dirs.join("bucket")).args(["--port", &bucket_port.to_string()]);
                command.args(["--profile", "s3-express"]);
                let process = bundled.insert(Process::start("bucket", command, &plan.cpus.generator, &dirs)?);
                // A broker that cannot reach its bucket waits for seconds before it tries again.
                while TcpStream::connect((Ipv4Addr::LOCALHOST, bucket_port)).is_err() {
                    process.check_running()?;
                    pause()?;
                }
                for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AWS_")) {
                    server.env_remove(name);
                }
                server.env("AWS_ACCESS_KEY_ID", "sakia").env("AWS_SECRET_ACCESS_KEY", "sakia-secret");
                let endpoint = format!("http://127.0.0.1:{bucket_port}");
                Some(format!("s3://sakia-wal/sweep?endpoint={endpoint}&region=us-east-1&path-style=true"))
            }
        };
        if let Some(url) = url {
            set("remote.wal.storage.url", &url);
            set("remote.wal.object.allow.untiered", "true");
            set("remote.wal.object.allow.zonal", "true");
        }
        for (key, value) in properties {
            server.arg("--override").arg(format!("{key}={value}"));
        }
        for variable in &plan.host.config_variables {
            server.env_remove(variable);
        }
        let broker = Process::start("broker", server, &plan.broker_cpus(), &dirs)?;
        let mut started = Self { broker, bucket: bundled, _dirs: dirs, port, http_port };
        move_to(&plan.cpus.generator)?;
        while !started.is_ready() {
            started.check_running()?;
            pause()?;
        }
        Ok(started)
    }

    fn is_ready(&self) -> bool {
        Scraper::default().scrape(&format!("http://127.0.0.1:{}/ready", self.http_port)).is_ok()
    }

    pub(super) fn bootstrap(&self) -> Bootstrap {
        Bootstrap { addresses: vec![BrokerAddress::new("127.0.0.1", self.port)], ..Bootstrap::default() }
    }

    /// Fails if one of the processes has exited.
    pub(super) fn check_running(&mut self) -> Result<(), BenchError> {
        self.bucket.iter_mut().chain([&mut self.broker]).try_for_each(Process::check_running)
    }
}

fn sakia(subcommand: &str) -> Result<Command, BenchError> {
    let program =
        std::env::current_exe().map_err(|error| BenchError::with_context("failed to find this executable", error))?;
    let mut command = Command::new(program);
    command.args([subcommand, "--input", "watched"]);
    Ok(command)
}

/// Restricts the calling thread, and the threads and processes that it starts from now on, to `cpus`.
fn move_to(cpus: &CpuList) -> Result<(), BenchError> {
    sakia_io::set_thread_cpus(cpus)
        .map_err(|error| BenchError::with_context(format!("failed to move to the CPUs {cpus}"), error))
}

/// A child process that is killed when this is dropped.
pub(super) struct Process {
    name: &'static str,
    child: Child,
    log: PathBuf,
}

impl Process {
    fn start(name: &'static str, mut command: Command, cpus: &CpuList, dirs: &ScratchDirs) -> Result<Self, BenchError> {
        let failed = |error| BenchError::with_context(format!("failed to start the {name}"), error);
        let log = dirs.join(format!("{name}.log"));
        command.stdin(Stdio::piped()).stdout(dirs.keep_alive().map_err(failed)?);
        // In its own process group, the child does not receive the terminal's Ctrl-C.
        command.stderr(File::create(&log).map_err(failed)?).process_group(0);
        move_to(cpus)?;
        Ok(Self { name, child: command.spawn().map_err(failed)?, log })
    }

    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    fn check_running(&mut self) -> Result<(), BenchError> {
        let Ok(Some(status)) = self.child.try_wait() else { return Ok(()) };
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(3)..].join(" | ");
        Err(BenchError::new(format!("the {} exited ({status}); its log ends with: {tail}", self.name)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
