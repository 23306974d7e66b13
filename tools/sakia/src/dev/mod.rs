//! `sakia dev`: runs a complete cluster on this machine. Each node is a separate process, so that it can be killed.
//!
//! The lock on `dev.lock` gives the data directory one owner at a time. A `sakia dev --restart` in a second terminal
//! waits for that lock in the background. When it acquires the lock, the owner is shutting down, so it stops its own
//! process too.

mod banner;
mod child;
mod data_dir;
mod layout;
mod load;
mod round_trip;
mod secure;

use std::fs::{File, TryLockError};
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, thread};

use clap::Args;
use sakia_cli::error::CliError;
use sakia_cli::output::{OutputFormat, print_event};
use sakia_cli::properties::Properties;
use sakia_cli::{OutputArgs, host, io_driver, private_file, properties, stop};
use sakia_client::{Connector, Scraper};
use sakia_config::{BrokerConfig, CpuLayout, Neighbors};
use sakia_io::DriverKind;
use serde_json::json;

use self::child::Process;
use self::layout::{ClusterProcess, Layout, PORT_BASE, PORT_SPAN};
use self::load::BackgroundLoad;
use self::secure::Credentials;
use crate::bucket::ProfileArgs;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time limits for the stages of shutdown. Together they stay below 10 seconds.
const BROKER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(7);
const OTHER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for detecting a running process. A live local process responds well within it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for the kernel to release the ports of a killed process.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The overrides whose keys begin with one of these belong to the console, and all others to the nodes.
const CONSOLE_KEY_PREFIXES: [&str; 2] = ["console.", "schema.registry."];

const EXAMPLES: &str = "\
Every record passes through the bucket, as in KIP-1176, even where direct replication would be cheaper or faster.
Other clusters choose between the two, and so does this one with --override remote.wal.adaptive.enable=true.

With --json, each event is one line of JSON. The event `ready` has the addresses and pids.

Examples:
  # Start the cluster with the data of the last run. Ctrl-C stops it.
  sakia dev
  # Also run producers and consumers, so that the console shows traffic and the saving.
  sakia dev --load 30MB/s
  # Start an empty cluster with TLS, SASL and ACLs.
  sakia dev --fresh --secure
  # In a second terminal, restart broker 1 after killing it.
  sakia dev --restart 1";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DevArgs {
    /// Directory for all data, configs and logs
    #[arg(long, default_value = "./sakia-dev-data", value_name = "DIR")]
    data: PathBuf,
    /// Separate directory for the bucket, so that it does not share a disk with the brokers; --fresh does not delete it
    #[arg(long, value_name = "DIR")]
    bucket_data: Option<PathBuf>,
    /// Delete the data of earlier runs before starting
    #[arg(long)]
    fresh: bool,
    /// Use TLS, SCRAM users, ACLs and an HTTP token; the certificates and passwords are generated in DIR/secure
    #[arg(long)]
    secure: bool,
    /// Produce and consume this much in the background, such as 30MB/s, on a topic with short retention
    #[arg(long, value_name = "RATE", value_parser = load::parse_rate, conflicts_with = "restart")]
    load: Option<u64>,
    /// Restart one killed node (1, 2 or 3) of a running cluster, from a second terminal
    #[arg(long, value_name = "NODE", conflicts_with = "fresh")]
    restart: Option<u16>,
    /// Default number of partitions for new topics
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    partitions: u16,
    /// Number of shards per broker [default: 1]
    #[arg(long, value_name = "auto|N", conflicts_with = "restart")]
    shards: Option<String>,
    /// Memory budget per broker, such as 512MiB or 2GB [default: 1280MiB]
    #[arg(long, value_name = "SIZE", conflicts_with = "restart")]
    memory: Option<String>,
    #[command(flatten)]
    store: ProfileArgs,
    /// Port of the bucket; the nodes and the console use fixed offsets from it, up to PORT+845
    #[arg(long, value_name = "PORT", default_value_t = PORT_BASE, value_parser = clap::value_parser!(u16).range(1024..=i64::from(u16::MAX - PORT_SPAN)))]
    port_base: u16,
    /// Override a config of the nodes, or of the console (console.*, schema.registry.*), for this run; may be repeated
    #[arg(long = "override", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the cluster, or one restarted process, until Ctrl-C.
pub(crate) fn run(args: &DevArgs) -> Result<(), CliError> {
    let data = std::path::absolute(&args.data)
        .map_err(|error| CliError::invalid(format!("{}: {error}", args.data.display())))?;
    let layout = Layout {
        data,
        port_base: args.port_base,
        partitions: args.partitions,
        is_secure: args.secure,
        load_rate: args.load,
    };
    match args.restart {
        Some(node) => restart(node, &layout, args),
        None => run_cluster(&layout, args),
    }
}

/// An event that ends the main loop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopEvent {
    Stop,
    /// The owner of the data directory is shutting down. Only `--restart` receives this.
    OwnerStopped,
}

fn run_cluster(layout: &Layout, args: &DevArgs) -> Result<(), CliError> {
    let mut files = Vec::new();
    for member in ClusterProcess::ALL {
        let Some(texts) = layout.properties(member) else { continue };
        let texts = with_options(texts, args)?;
        BrokerConfig::from_properties(&texts).map_err(CliError::invalid)?;
        files.push((layout.properties_file(member), texts));
    }

    let console_overrides = console_overrides(args)?;
    let shards = check_brokers(layout, args)?;
    if layout.load_rate.is_some() {
        sakia_bench::load::check_io_uring().map_err(|error| CliError::invalid(format!("--load: {error}")))?;
    }
    let lock = data_dir::claim(layout)?;
    sakia_io::preflight(std::slice::from_ref(&layout.data)).map_err(CliError::preflight)?;
    for member in ClusterProcess::ALL {
        check_ports_free(layout, member)
            .map_err(|error| CliError::invalid(format!("{error}; --port-base moves all ports of this cluster")))?;
    }
    // Delete data last, so that a start that fails its checks loses nothing.
    if args.fresh {
        data_dir::reset(layout)?;
    }
    fs::create_dir_all(layout.logs()).map_err(CliError::invalid)?;
    let credentials = layout.is_secure.then(|| Credentials::prepare(layout)).transpose()?;
    // A separate bucket outlives its cluster, and only a cluster with an ID of its own may share the prefix.
    let needs_cluster_id = args.bucket_data.is_some() && !layout.dir(ClusterProcess::Controller).exists();
    let cluster_id = format!("dev-{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_millis());
    for (path, mut texts) in files {
        if needs_cluster_id {
            texts.entry("cluster.id".to_owned()).or_insert_with(|| cluster_id.clone());
        }
        if let Some(credentials) = &credentials {
            texts.insert(Scraper::TOKEN_KEY.to_owned(), credentials.http_token.expose().to_owned());
        }
        private_file::write(&path, &properties::to_text(&texts))?;
    }
    let mut console = credentials.as_ref().map(|it| it.console_properties(layout)).unwrap_or_default();
    console.extend(console_overrides);
    private_file::write(&layout.properties_file(ClusterProcess::Console), &properties::to_text(&console))?;
    let (sender, events) = mpsc::channel();
    stop::on_signal(sender, || StopEvent::Stop).map_err(CliError::failed)?;
    let text = "starting a bucket, a controller in az3, brokers in az1 and az2, and the console\n";
    print_event(args.output.format(), &json!({ "event": "starting" }), text)?;
    let mut processes = Vec::new();
    let result = start_and_monitor(&mut processes, layout, args, &shards, credentials.as_ref(), &events);
    // Release the lock now, so that a restarted broker stops while the controller is still running.
    drop(lock);
    let stopped = stop_all(&mut processes, layout, args.output.format());
    result.and(stopped)
}

fn start_and_monitor(
    processes: &mut Vec<Process>,
    layout: &Layout,
    args: &DevArgs,
    shards: &str,
    credentials: Option<&Credentials>,
    events: &Receiver<StopEvent>,
) -> Result<(), CliError> {
    let is_listening = |member| TcpStream::connect((Ipv4Addr::LOCALHOST, layout.port(member))).is_ok();
    // The bucket starts first, because a broker that cannot reach it waits for seconds before it probes it again.
    processes.push(Process::start(ClusterProcess::Bucket, layout, args)?);
    if !wait_until_ready(processes, layout, events, &[ClusterProcess::Bucket], is_listening)? {
        return Ok(());
    }
    for member in ClusterProcess::ALL.into_iter().filter(|member| member.node().is_some()) {
        processes.push(Process::start(member, layout, args)?);
    }
    let connector = secure::node_connector(layout)?;
    let sees_all_brokers = |broker| live_brokers(&connector, layout, broker) == Some(ClusterProcess::BROKERS.len());
    if !wait_until_ready(processes, layout, events, &ClusterProcess::BROKERS, sees_all_brokers)? {
        return Ok(());
    }
    if let Some(credentials) = credentials {
        credentials.create_users(layout)?;
    }
    // The console starts last, because it logs in as one of those users.
    processes.push(Process::start(ClusterProcess::Console, layout, args)?);
    if !wait_until_ready(processes, layout, events, &[ClusterProcess::Console], is_listening)? {
        return Ok(());
    }
    let round_trip = round_trip::measure(layout)?;
    // The load stops when this function returns, while the brokers are still running.
    let _load = layout.load_rate.map(|rate| BackgroundLoad::start(layout, rate, args.output.format())).transpose()?;
    let pids: Vec<(ClusterProcess, u32)> =
        processes.iter().map(|process| (process.member, process.child.id())).collect();
    // A limit on locked memory can admit the ring of this process, but not those of all nodes.
    let mut nodes = processes.iter().filter(|process| process.member.node().is_some());
    let fallback_cause = sakia_io::fallback_cause()
        .map(ToString::to_string)
        .or_else(|| nodes.find_map(|process| process.fallback_cause()));
    let driver = if fallback_cause.is_some() { DriverKind::Epoll } else { sakia_io::driver_in_use() };
    let io = banner::describe_io(driver, fallback_cause.as_deref(), shards);
    let mut json = banner::to_json(layout, &pids);
    json["io_driver"] = driver.name().into();
    json["io_driver_fallback_cause"] = fallback_cause.into();
    print_event(args.output.format(), &json, &banner::text(layout, &io, args.store.store_name(), &pids, round_trip))?;
    watch(processes, layout, events, args.output.format())
}

fn check_ports_free(layout: &Layout, member: ClusterProcess) -> Result<(), CliError> {
    let ports = [Some(layout.port(member)), Some(layout.internal_address(member).port()), layout.http_port(member)];
    for port in ports.into_iter().flatten() {
        if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            let name = member.name();
            return Err(CliError::invalid(match error.kind() {
                std::io::ErrorKind::AddrInUse => {
                    format!("port {port} is in use, by a running {name} or by another process")
                }
                _ => format!("cannot listen on port {port} ({name}): {error}"),
            }));
        }
    }
    Ok(())
}

/// Applies the options of the command to the generated config of a node.
fn with_options(mut texts: Properties, args: &DevArgs) -> Result<Properties, CliError> {
    for (key, value) in [("shards", &args.shards), ("memory.budget.bytes", &args.memory)] {
        texts.extend(value.clone().map(|value| (key.to_owned(), value)));
    }
    texts.insert("remote.wal.price.list".to_owned(), args.store.store_name().to_owned());
    properties::add_overrides(&mut texts, &args.overrides)?;
    texts.retain(|key, _| !is_console_key(key));
    Ok(texts)
}

fn console_overrides(args: &DevArgs) -> Result<Properties, CliError> {
    let mut texts = Properties::new();
    properties::add_overrides(&mut texts, &args.overrides)?;
    texts.retain(|key, _| is_console_key(key));
    if texts.contains_key("console.listen") {
        return Err(CliError::invalid(
            "console.listen cannot be overridden; --port-base moves all ports of this cluster",
        ));
    }
    Ok(texts)
}

fn is_console_key(key: &str) -> bool {
    CONSOLE_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Checks that the brokers' I/O driver and shards can run on this machine, and describes the shards for the banner.
fn check_brokers(layout: &Layout, args: &DevArgs) -> Result<String, CliError> {
    let texts = with_options(layout.properties(ClusterProcess::Broker(1)).expect("a broker has a config"), args)?;
    let (config, _) = BrokerConfig::for_host(host::detect(), &texts).map_err(CliError::invalid)?;
    io_driver::select(&config)?;
    let (topology, allowed) = host::cpus(&host::read_file);
    let neighbors = Neighbors { are_hidden: host::is_in_container(), has_broker: true };
    let cpus = CpuLayout::plan(&config, &topology, &allowed, neighbors).map_err(CliError::invalid)?;
    Ok(banner::describe_shards(config.shards, &cpus))
}

/// Waits until all `members` are ready. Returns `false` if the user stops the command first, and fails if a process
/// exits.
fn wait_until_ready(
    processes: &mut [Process],
    layout: &Layout,
    events: &Receiver<StopEvent>,
    members: &[ClusterProcess],
    is_ready: impl Fn(ClusterProcess) -> bool,
) -> Result<bool, CliError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut missing = members.to_vec();
    while !missing.is_empty() {
        if events.recv_timeout(POLL_INTERVAL) == Ok(StopEvent::Stop) {
            return Ok(false);
        }
        for process in processes.iter_mut() {
            process.child.check_running()?;
        }
        missing.retain(|member| !is_ready(*member));
        if Instant::now() > deadline {
            let names: Vec<String> = missing.iter().map(|member| member.name()).collect();
            let names = names.join(" and ");
            let logs = layout.logs();
            return Err(CliError::failed(format!("{names} did not become ready in time; see {}", logs.display())));
        }
    }
    Ok(true)
}

/// Returns the number of live brokers that `broker` reports.
fn live_brokers(connector: &Connector, layout: &Layout, broker: ClusterProcess) -> Option<usize> {
    let mut client = connector.connect_with_timeout(&layout.internal_address(broker), PROBE_TIMEOUT).ok()?;
    client.metadata(Some(&[])).ok().map(|response| response.brokers.len())
}

/// Waits for Ctrl-C. Processes that exit in the meantime are reported but not restarted.
fn watch(
    processes: &mut [Process],
    layout: &Layout,
    events: &Receiver<StopEvent>,
    format: OutputFormat,
) -> Result<(), CliError> {
    let mut running = Vec::from_iter(processes);
    while events.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        for process in std::mem::take(&mut running) {
            let Some(how) = process.child.exit() else {
                running.push(process);
                continue;
            };
            let name = process.member.name();
            let hint = match process.member.node() {
                Some(node) => format!("; restart it with: {}", banner::restart_command(layout, node)),
                None => "; restart `sakia dev`".to_owned(),
            };
            let event = json!({ "event": "exited", "name": name, "pid": process.child.id(), "reason": how });
            print_event(format, &event, &format!("{name} (pid {}) {how}{hint}\n", process.child.id()))?;
        }
    }
    Ok(())
}

/// Stops the console and the brokers while the controller and the bucket are still available, and then those two.
fn stop_all(processes: &mut [Process], layout: &Layout, format: OutputFormat) -> Result<(), CliError> {
    let _ = print_event(format, &json!({ "event": "stopping" }), "\nstopping\n");
    let brokers_until = Instant::now() + BROKER_SHUTDOWN_TIMEOUT;
    let stops_first = |process: &Process| matches!(process.member, ClusterProcess::Console | ClusterProcess::Broker(_));
    let mut late = stop_selected(processes, stops_first, BROKER_SHUTDOWN_TIMEOUT);
    // Processes that a second terminal has restarted stop on their own, and their ports show when.
    wait_for_ports(layout, &ClusterProcess::BROKERS, brokers_until);
    for member in [ClusterProcess::Controller, ClusterProcess::Bucket] {
        late.extend(stop_selected(processes, |process| process.member == member, OTHER_SHUTDOWN_TIMEOUT));
    }
    wait_for_ports(layout, &[ClusterProcess::Controller], Instant::now() + OTHER_SHUTDOWN_TIMEOUT);
    if late.is_empty() {
        return print_event(format, &json!({ "event": "stopped" }), "stopped\n");
    }
    Err(CliError::failed(format!(
        "{} did not stop in time and was killed; logs will be recovered on the next start",
        late.join(", ")
    )))
}

/// Asks the selected processes to stop and waits for them. Returns the names of those that had to be killed.
fn stop_selected(processes: &mut [Process], selected: impl Fn(&Process) -> bool, timeout: Duration) -> Vec<String> {
    let deadline = Instant::now() + timeout;
    let mut selected: Vec<&mut Process> = processes.iter_mut().filter(|process| selected(process)).collect();
    selected.iter_mut().for_each(|process| process.child.request_shutdown());
    while !selected.iter_mut().all(|process| process.child.exit().is_some()) && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
    let mut late = Vec::new();
    for process in selected {
        if process.child.exit().is_none() {
            process.child.kill();
            late.push(process.member.name());
        }
    }
    late
}

/// Waits until the ports of these processes are free, or until the deadline.
fn wait_for_ports(layout: &Layout, members: &[ClusterProcess], until: Instant) {
    while members.iter().any(|member| check_ports_free(layout, *member).is_err()) && Instant::now() < until {
        thread::sleep(POLL_INTERVAL);
    }
}

/// Restarts one process with the config file of the running cluster.
fn restart(node: u16, layout: &Layout, args: &DevArgs) -> Result<(), CliError> {
    let member = ClusterProcess::of_node(node).ok_or_else(|| {
        CliError::invalid(format!("--restart {node}: the nodes are 1 and 2 (brokers) and 3 (controller)"))
    })?;
    let name = member.name();
    if !layout.properties_file(member).exists() {
        let dir = layout.data.display();
        return Err(CliError::invalid(format!(
            "{dir} is not a `sakia dev` directory; pass the running cluster's directory with --data, or \
                 omit --restart"
        )));
    }
    if secure::node_connector(layout)?.connect_with_timeout(&layout.internal_address(member), PROBE_TIMEOUT).is_ok() {
        let port = layout.port(member);
        return Err(CliError::invalid(format!("{name} is still running on port {port}; stop it first")));
    }
    wait_for_ports(layout, &[member], Instant::now() + PORT_RELEASE_TIMEOUT);
    check_ports_free(layout, member)?;
    let (sender, events) = mpsc::channel();
    stop::on_signal(sender.clone(), || StopEvent::Stop).map_err(CliError::failed)?;
    stop_with_owner(layout, sender)?;
    let mut processes = vec![Process::start(member, layout, args)?];
    let pid = processes[0].child.id();
    let text = format!("{name} restarted, pid {pid}; Ctrl-C here or in the first terminal stops it\n");
    print_event(args.output.format(), &json!({ "event": "restarted", "name": name, "pid": pid }), &text)?;
    let result = watch_one(&mut processes[0], &events);
    if matches!(result, Ok(StopEvent::OwnerStopped)) && member == ClusterProcess::Controller {
        // The brokers need the controller to transfer their leaderships.
        wait_for_ports(layout, &ClusterProcess::BROKERS, Instant::now() + BROKER_SHUTDOWN_TIMEOUT);
    }
    let late = stop_selected(&mut processes, |_| true, BROKER_SHUTDOWN_TIMEOUT);
    let _ = std::io::stdout().flush();
    if late.is_empty() {
        result.map(drop)
    } else {
        Err(CliError::failed(format!("{name} did not stop in time and was killed")))
    }
}

/// Sends an event when the owner of the data directory shuts down.
fn stop_with_owner(layout: &Layout, sender: mpsc::Sender<StopEvent>) -> Result<(), CliError> {
    let lock = File::open(layout.lock_file()).map_err(CliError::invalid)?;
    if !matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return Err(CliError::invalid("the first terminal's `sakia dev` has exited; start it without --restart"));
    }
    thread::Builder::new()
        .name("owner".to_owned())
        .spawn(move || {
            // An error also ends the wait, because there can be no owner without the lock.
            let _ = lock.lock_shared();
            let _ = sender.send(StopEvent::OwnerStopped);
        })
        .map_err(CliError::failed)?;
    Ok(())
}

/// Waits for a stop event. Fails if the process exits first.
fn watch_one(process: &mut Process, events: &Receiver<StopEvent>) -> Result<StopEvent, CliError> {
    loop {
        match events.recv_timeout(POLL_INTERVAL) {
            Ok(event) => return Ok(event),
            Err(RecvTimeoutError::Disconnected) => return Ok(StopEvent::Stop),
            Err(RecvTimeoutError::Timeout) => {}
        }
        process.child.check_running()?;
    }
}
