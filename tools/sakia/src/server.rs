//! `sakia server`: runs a broker, a controller, or both in one process.
//!
//! The command reads the configuration, checks the machine, starts the threads, and shuts down cleanly on a signal. The
//! exit code is 0 after a clean shutdown, 1 after a fatal error or a shutdown timeout, and 2 if the process did not
//! start.

use std::rc::Rc;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, mpsc};

use clap::Args;
use sakia_admin::format::quantity;
use sakia_broker::server::{
    BrokerStart, ControllerStart, ExitReason, ServerHandle, StoreFactory, start_broker, start_combined,
    start_controller,
};
use sakia_cli::error::CliError;
use sakia_cli::properties::{SecretWatcher, ServerConfigArgs};
use sakia_cli::stop::Input;
use sakia_cli::{OutputArgs, io_driver, properties, stop, store};
use sakia_config::{BrokerConfig, ProcessRole, Severity};
use sakia_io::{DescriptorBudget, ThreadSpawner, with_bulk_threads};
use sakia_metadata::store_capability::ObjectAckSupport;
use sakia_metrics::Registry;
use sakia_replica::cluster::object_ack::store_capabilities::StoreCapabilities;
use sakia_store::ObjectStore;
use sakia_store::open::OpenedStore;
use sakia_tiered::TieredStoreFactory;
use tracing::{info, warn};

use crate::{drive_metrics, listeners, logging, pinning, private_dirs, process_metrics, starvation};

const EXAMPLES: &str = "\
With --json, the log goes to standard output as one JSON object per line.

Examples:
  # Start a controller of a new cluster for the first time.
  sakia server --config controller.properties --new-cluster
  # Start a node.
  sakia server --config server.properties
  # Start a small node for tests, without a config file.
  sakia server --single-node
  # Override a config, and log JSON.
  sakia server --config server.properties --override broker.rack=us-east-1a --json";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ServerArgs {
    #[command(flatten)]
    config: ServerConfigArgs,
    /// Let this controller found a cluster if its metadata log is empty; use it only for a cluster's first start
    #[arg(long)]
    new_cluster: bool,
    /// Whether to stop when standard input is closed
    #[arg(long, hide = true, value_enum, default_value_t = Input::Ignored)]
    input: Input,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the server until it is stopped or fails.
pub(crate) fn run(args: &ServerArgs) -> Result<(), CliError> {
    logging::init(args.output.format());
    let mut secrets = SecretWatcher::new(&args.config)?;
    let (config, findings) = secrets.check()?;
    for finding in &findings {
        match finding.problem.severity {
            Severity::Note if config.is_some() => info!("{finding}"),
            Severity::Warning => warn!("{finding}"),
            Severity::Note | Severity::Error => {}
        }
    }
    let mut config = config.ok_or_else(|| properties::rejection(&findings))?;
    if args.new_cluster {
        config.quorum.founding_enabled = Some(true);
    }

    if !config.huge_pages_enabled
        && let Err(error) = sakia_io::disable_huge_pages()
    {
        warn!(%error, "failed to disable huge pages; the process may take a few MiB more");
    }
    io_driver::select(&config)?;
    if !config.direct_io_enabled {
        sakia_io::disable_direct_io();
    }
    let metadata_dir = std::slice::from_ref(&config.metadata_log_dir);
    for role in &config.roles {
        let dirs = if *role == ProcessRole::Broker { &config.log_dirs } else { metadata_dir };
        sakia_io::preflight(dirs).map_err(CliError::preflight)?;
        private_dirs::apply(dirs);
    }
    let pinning = config.has_role(ProcessRole::Broker).then(|| pinning::apply(&mut config)).transpose()?;
    sakia_io::limit_free_memory(config.memory.budget_bytes / 64);
    if config.has_role(ProcessRole::Broker) {
        if config.huge_pages_enabled {
            sakia_io::start_prefault_thread()
                .map_err(|error| CliError::invalid(format!("failed to start the prefault thread: {error}")))?;
        }
        sakia_io::start_dirty_page_monitor()
            .map_err(|error| CliError::invalid(format!("failed to start the dirty page monitor: {error}")))?;
    }
    let lowered = limit_connections(&mut config);
    let _ports = listeners::prepare(&mut config)?;
    let config = Arc::new(config);
    let (sender, events) = mpsc::channel();
    stop::on_signal(sender.clone(), || ServerEvent::Stop("signal")).map_err(CliError::failed)?;
    stop::on_input_end(args.input, sender.clone(), ServerEvent::Stop("standard input closed"))
        .map_err(CliError::failed)?;
    let running = start(config.clone())?;
    let stopper = running.stop_signal();
    info!("{}", startup_message(&config));
    if let Some(pinning) = &pinning {
        pinning.log(&config);
        log_memory_budget(&config);
    }
    if let Some(warning) = lowered {
        warn!("{warning}");
    }
    let updates = running.credential_updates();
    std::thread::Builder::new()
        .name("secrets".to_owned())
        .spawn(move || secrets.run(&updates))
        .map_err(CliError::failed)?;
    std::thread::Builder::new()
        .name("end".to_owned())
        .spawn(move || sender.send(ServerEvent::Ended(running.join())))
        .map_err(CliError::failed)?;
    wait(&events, || stopper.raise())
}

fn start(config: Arc<BrokerConfig>) -> Result<ServerHandle, CliError> {
    let registry = Registry::new();
    let spawner = Arc::new(ThreadSpawner);
    process_metrics::register(&registry);
    let controller =
        || ControllerStart { config: config.clone(), spawner: spawner.clone(), registry: registry.clone() };
    if !config.has_role(ProcessRole::Broker) {
        return start_controller(controller()).map_err(CliError::failed);
    }
    drive_metrics::register(&registry, &config.log_dirs);
    starvation::start_monitor(&registry, config.shards).map_err(CliError::failed)?;
    let controller = config.has_role(ProcessRole::Controller).then(controller);
    let mut prefix = String::new();
    let mut factory: Option<StoreFactory> = None;
    let capabilities = if config.wal.enabled { StoreCapabilities::probing() } else { StoreCapabilities::default() };
    if config.wal.enabled {
        let buckets = store::open_all(&config)?;
        let is_zonal = buckets.iter().any(|bucket| bucket.is_zonal);
        let alone = !is_zonal || config.wal.allow_zonal;
        let ack_capability = if alone { ObjectAckSupport::AllTopics } else { ObjectAckSupport::ReplicatedTopics };
        store::probe_in_background(&buckets, &capabilities, ack_capability).map_err(CliError::failed)?;
        prefix.clone_from(&buckets[0].prefix);
        factory = Some(Arc::new(move || {
            buckets.iter().map(|bucket| Rc::new(bucket.store.clone()) as Rc<dyn ObjectStore>).collect()
        }));
    }
    let mut tier = None;
    if config.tiered_storage.enabled {
        let OpenedStore { store, prefix, .. } = with_bulk_threads(|| store::open_tier(&config))?;
        tier = Some(TieredStoreFactory { open: Arc::new(move || Rc::new(store.clone())), prefix });
    }
    let broker =
        BrokerStart { config, spawner, store: factory, registry, prefix, store_capabilities: capabilities, tier };
    match controller {
        Some(controller) => start_combined(broker, controller),
        None => start_broker(broker),
    }
    .map_err(CliError::failed)
}

fn startup_message(config: &BrokerConfig) -> String {
    let role = match config.roles[..] {
        [ProcessRole::Broker] => "broker",
        [ProcessRole::Controller] => "controller",
        _ => "broker and controller",
    };
    let mut parts = vec![format!("starting {role} {}: {}", config.node_id, sakia_io::driver_in_use().name())];
    if config.has_role(ProcessRole::Broker) {
        parts.push(quantity(config.shards, "shard"));
        parts.push(format!("remote WAL {}", if config.wal.enabled { "on" } else { "off" }));
        if config.tiered_storage.enabled {
            parts.push("tiered storage on".to_owned());
        }
    }
    if let Some(rack) = &config.rack {
        parts.push(format!("zone {rack}"));
    }
    parts.extend(listeners::describe(config));
    if config.has_role(ProcessRole::Broker) {
        parts.extend(config.log_dirs.iter().map(|dir| format!("log directory {}", dir.display())));
    }
    if config.has_role(ProcessRole::Controller) {
        parts.push(format!("metadata log in {}", config.metadata_log_dir.display()));
    }
    if let Some((host, port)) = &config.http_address {
        parts.push(format!("http://{host}:{port}/"));
    }
    parts.join(", ")
}

/// Logs the memory budget, and warns if it exceeds the available memory.
fn log_memory_budget(config: &BrokerConfig) {
    let available_mib = config.host.memory_bytes >> 20;
    let budget_mib = config.memory.budget_bytes >> 20;
    info!(available_mib, "memory budget is {budget_mib} MiB");
    if budget_mib > available_mib {
        warn!(budget_mib, available_mib, "the memory budget exceeds the available memory; lower memory.budget.bytes");
    }
}

enum ServerEvent {
    Stop(&'static str),
    Ended(ExitReason),
}

/// Waits for the server to exit, and calls `stop` when a shutdown is requested. The server limits the steps of a
/// shutdown that wait for other nodes, but takes as long as its disks need.
fn wait(events: &Receiver<ServerEvent>, stop: impl Fn()) -> Result<(), CliError> {
    let mut is_stopping = false;
    loop {
        match events.recv() {
            Ok(ServerEvent::Ended(ExitReason::Stopped)) => return Ok(()),
            Ok(ServerEvent::Ended(ExitReason::Failed)) | Err(_) => {
                return Err(CliError::failed("stopped after a fatal error; see the log"));
            }
            Ok(ServerEvent::Stop(_)) if is_stopping => {}
            Ok(ServerEvent::Stop(reason)) => {
                info!("shutdown requested ({reason})");
                is_stopping = true;
                stop();
            }
        }
    }
}

/// Limits connections to their share of the open file limit, so that idle clients cannot use up the descriptors that
/// logs need. Returns a warning if this lowers `max.connections`.
fn limit_connections(config: &mut BrokerConfig) -> Option<String> {
    let DescriptorBudget { limit, connections: available, .. } = DescriptorBudget::of_process();
    let requested = config.max_connections;
    config.max_connections = requested.min(available);
    (requested > available).then(|| {
        format!(
            "lowered max.connections from {requested} to {available}: the open file limit is {limit} (`ulimit -n`, or \
             LimitNOFILE in systemd), and three eighths of it are reserved for logs"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_outcome_determines_the_result() {
        let end = |ended| {
            let (sender, events) = mpsc::channel();
            sender.send(ServerEvent::Stop("test")).expect("open");
            sender.send(ServerEvent::Ended(ended)).expect("open");
            let stop_calls = std::cell::Cell::new(0);
            (wait(&events, || stop_calls.set(stop_calls.get() + 1)), stop_calls.get())
        };
        assert!(matches!(end(ExitReason::Stopped), (Ok(()), 1)));
        assert!(matches!(end(ExitReason::Failed), (Err(CliError::Failed(_)), 1)));
    }
}
