//! `sakia server`: runs one broker or controller.
//!
//! The command reads the configuration, checks the machine, starts the threads, and shuts down cleanly on a signal. The
//! exit code is 0 after a clean shutdown, 1 after a fatal error or a shutdown timeout, and 2 if the process did not
//! start.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as SocketName, UnixListener};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use clap::Args;
use sakia_config::{Listener, Role, Settings};
use sakia_engine::cluster::store_capabilities::Confirming;
use sakia_engine::server::{
    BrokerStart, ControllerStart, Ended, Running, StoreFactory, start_broker, start_controller,
};
use sakia_engine::tiered_storage::TierStore;
use sakia_io::{Threads, with_bulk_threads};
use sakia_metadata::store_capability::Confirms;
use sakia_metrics::Registry;
use sakia_store::open::Opened;
use tracing::{info, warn};
use tracing_subscriber::EnvFilter;

use crate::failure::Failure;
use crate::stop::Input;
use crate::{process_metrics, properties, stop, store};

/// The time limit for a clean shutdown.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// How long to wait for a port to become free. The kernel tears down the io_uring of a killed process, and with it the
/// listening sockets, shortly after the process itself.
const PORT_FREE_WITHIN: Duration = Duration::from_secs(1);
const PORT_LOOK_EVERY: Duration = Duration::from_millis(10);

/// Arguments of `sakia server`.
#[derive(Args)]
pub(crate) struct ServerArguments {
    /// Config file in the format of server.properties
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Override a config from the file or the environment; may be repeated
    #[arg(long = "override", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// Whether to stop when standard input is closed
    #[arg(long, hide = true, value_enum, default_value_t = Input::Ignored)]
    input: Input,
}

/// The log filter if `RUST_LOG` is not set. At info level, openraft logs its internal steps and the AWS SDK logs every
/// credential refresh.
const TOLD: &str = "info,openraft=warn,aws_config=warn";

/// Sends log messages to standard error.
pub(crate) fn start_lines() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(TOLD));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
}

/// Runs the server until it is stopped or fails.
pub(crate) fn run(arguments: &ServerArguments) -> Result<(), Failure> {
    start_lines();
    let mut settings = read_settings(arguments)?;
    sakia_io::preflight(std::slice::from_ref(&settings.folder)).map_err(Failure::preflight)?;
    let lowered = leave_files_for_logs(&mut settings);
    choose_ports(&mut settings)?;
    let settings = Arc::new(settings);
    let _ports = take_ports(&settings)?;
    let (heard, words) = mpsc::channel();
    let signals = heard.clone();
    stop::on_signal(signals, || Word::Stop("signal")).map_err(Failure::failed)?;
    stop::on_input_end(arguments.input, heard.clone(), Word::Stop("standard input closed")).map_err(Failure::failed)?;
    let running = start(&settings)?;
    let stopper = running.stopper();
    info!("{}", start_line(&settings));
    if let Some(what) = lowered {
        warn!("{what}");
    }
    std::thread::Builder::new()
        .name("end".to_owned())
        .spawn(move || heard.send(Word::Ended(running.join())))
        .map_err(Failure::failed)?;
    wait(&words, || stopper.raise())
}

fn read_settings(arguments: &ServerArguments) -> Result<Settings, Failure> {
    let texts = properties::read(Some(&arguments.config), &arguments.overrides)?;
    let (settings, warnings) = Settings::from_properties(&texts).map_err(Failure::refused)?;
    for warning in warnings {
        warn!("config `{}` has no effect: {}", warning.name, warning.reason);
    }
    Ok(settings)
}

fn start(settings: &Arc<Settings>) -> Result<Running, Failure> {
    let (settings, registry, spawner) = (settings.clone(), Registry::new(), Arc::new(Threads));
    process_metrics::register(&registry);
    if settings.is(Role::Controller) {
        return start_controller(ControllerStart { settings, spawner, registry }).map_err(Failure::failed);
    }
    let mut prefix = String::new();
    let mut factory: Option<StoreFactory> = None;
    let confirming = Confirming::default();
    if settings.wal.enabled {
        let buckets = store::open_all(&settings.wal.url, settings.wal.store_threads)?;
        let is_zonal = buckets.iter().any(|bucket| bucket.is_zonal);
        let alone = !is_zonal || settings.wal.allow_zonal;
        let confirms = if alone { Confirms::Alone } else { Confirms::WithReplicas };
        store::probe_in_background(&buckets, (confirming.clone(), confirms)).map_err(Failure::failed)?;
        prefix.clone_from(&buckets[0].prefix);
        factory = Some(Box::new(move || store::shared(buckets)));
    }
    let mut tier = None;
    if settings.tier.enabled {
        let Opened { store, prefix, .. } = with_bulk_threads(|| store::open_tier(&settings))?;
        tier = Some(TierStore { open: Arc::new(move || Rc::new(store.clone())), prefix });
    }
    start_broker(BrokerStart { settings, spawner, store: factory, registry, prefix, confirming, tier })
        .map_err(Failure::failed)
}

fn start_line(settings: &Settings) -> String {
    let role = if settings.is(Role::Controller) { "controller" } else { "broker" };
    let mut parts = vec![format!("starting {role} {}: io_uring", settings.node_id)];
    if settings.is(Role::Broker) {
        let shards = if settings.shards == 1 { "shard" } else { "shards" };
        parts.push(format!("{} {shards}", settings.shards));
        parts.push(match settings.shard_cpus.as_slice() {
            [] => "threads not pinned (set shard.cpus)".to_owned(),
            cpus => format!("pinned to {cpus:?}"),
        });
        parts.push(format!("remote WAL {}", if settings.wal.enabled { "on" } else { "off" }));
        if settings.tier.enabled {
            parts.push("tiered storage on".to_owned());
        }
    }
    if let Some(rack) = &settings.rack {
        parts.push(format!("zone {rack}"));
    }
    for listener in settings.listeners.iter().chain(&settings.controller_listeners) {
        parts.push(format!("{}://{}:{}", listener.name, listener.host, listener.port));
    }
    parts.push(format!("log directory {}", settings.folder.display()));
    if let Some((host, port)) = &settings.http {
        parts.push(format!("http://{host}:{port}/"));
    }
    parts.join(", ")
}

/// An event that the main thread waits for.
enum Word {
    Stop(&'static str),
    Ended(Ended),
}

/// Waits for the server to exit. Calls `stop` when a shutdown is requested, and fails if the shutdown times out.
fn wait(words: &Receiver<Word>, stop: impl Fn()) -> Result<(), Failure> {
    let mut deadline: Option<Instant> = None;
    loop {
        let word = match deadline {
            None => words.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(deadline) => words.recv_timeout(deadline.saturating_duration_since(Instant::now())),
        };
        match word {
            Ok(Word::Ended(Ended::Stopped)) => return Ok(()),
            Ok(Word::Ended(Ended::Failed)) => {
                return Err(Failure::failed("stopped after a fatal error; see the log"));
            }
            Ok(Word::Stop(_)) if deadline.is_some() => {}
            Ok(Word::Stop(whose)) => {
                info!("shutdown requested ({whose})");
                deadline = Some(Instant::now() + STOP_WITHIN);
                stop();
            }
            Err(_) => {
                let seconds = STOP_WITHIN.as_secs();
                return Err(Failure::failed(format!("did not stop within {seconds} s; the next start recovers")));
            }
        }
    }
}

/// Assigns a free port to each listener with port 0, and advertises it. If the shards bound port 0 themselves, each
/// would get a different port.
fn choose_ports(settings: &mut Settings) -> Result<(), Failure> {
    for bound in settings.listeners.iter_mut().chain(&mut settings.controller_listeners).filter(|one| one.port == 0) {
        let free = TcpListener::bind(SocketAddr::new(address_of(bound), 0)).map_err(Failure::refused)?;
        bound.port = free.local_addr().map_err(Failure::refused)?.port();
    }
    for (told, bound) in settings.advertised.iter_mut().zip(&settings.listeners).filter(|(told, _)| told.port == 0) {
        told.port = bound.port;
    }
    Ok(())
}

/// Reserves a port for this process until it is dropped.
struct PortLock {
    _name: UnixListener,
}

/// Limits connections to half of the open file limit, so that idle clients cannot use up the descriptors that logs
/// need. Returns a warning if this lowers `max.connections`.
fn leave_files_for_logs(settings: &mut Settings) -> Option<String> {
    let limit = sakia_io::open_files_limit()?;
    let room = usize::try_from(limit / 2).unwrap_or(usize::MAX);
    let wanted = settings.connections_max;
    settings.connections_max = wanted.min(room);
    (wanted > room).then(|| {
        format!(
            "lowered max.connections from {wanted} to {room}: the open file limit is {limit} (`ulimit -n`, or \
                 LimitNOFILE in systemd), and half of it is reserved for logs"
        )
    })
}

/// Reserves all ports. Shards share a port with `SO_REUSEPORT`, so without a reservation a second process could bind it
/// too and receive half of the connections.
fn take_ports(settings: &Settings) -> Result<Vec<PortLock>, Failure> {
    let http =
        settings.http.as_ref().map(|(host, port)| Listener { name: "http".into(), host: host.clone(), port: *port });
    let listeners = settings.listeners.iter().chain(&settings.controller_listeners).chain(&http);
    listeners.filter(|listener| listener.port != 0).map(take_port).collect()
}

fn take_port(listener: &Listener) -> Result<PortLock, Failure> {
    let port = listener.port;
    let taken = || Failure::refused(format!("port {port} ({}) is in use by another process", listener.name));
    // An abstract socket name is scoped to the network namespace, like the port, and is released when the process
    // exits.
    let name = SocketName::from_abstract_name(format!("sakia-port-{port}")).map_err(Failure::refused)?;
    let lock = UnixListener::bind_addr(&name).map_err(|_| taken())?;
    let ip = address_of(listener);
    let until = Instant::now() + PORT_FREE_WITHIN;
    loop {
        // This bind does not use `SO_REUSEPORT`, so it fails if any process listens on the port.
        match TcpListener::bind(SocketAddr::new(ip, port)) {
            Ok(_) => return Ok(PortLock { _name: lock }),
            Err(error) if error.kind() != std::io::ErrorKind::AddrInUse => {
                let name = &listener.name;
                return Err(Failure::refused(format!("cannot listen on {ip}:{port} ({name}): {error}")));
            }
            Err(_) if Instant::now() >= until => return Err(taken()),
            Err(_) => std::thread::sleep(PORT_LOOK_EVERY),
        }
    }
}

fn address_of(listener: &Listener) -> IpAddr {
    let host = if listener.host == "localhost" { "127.0.0.1" } else { &listener.host };
    host.parse().unwrap_or(IpAddr::from([0, 0, 0, 0]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(port: u16) -> Listener {
        Listener { name: "PLAINTEXT".into(), host: "127.0.0.1".into(), port }
    }

    #[test]
    fn port_in_use_is_reported_with_its_listener() {
        let other = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = other.local_addr().expect("bound").port();
        let Err(Failure::Refused(why)) = take_port(&listener(port)) else { panic!("the port is taken") };
        assert!(why.contains(&port.to_string()) && why.contains("PLAINTEXT"), "{why}");
        drop(other);
        let lock = take_port(&listener(port)).unwrap_or_else(|_| panic!("the port is free"));
        assert!(take_port(&listener(port)).is_err(), "two servers must not share a port");
        drop(lock);
        assert!(take_port(&listener(port)).is_ok());
    }

    #[test]
    fn server_outcome_determines_the_result() {
        let end = |ended| {
            let (tell, words) = mpsc::channel();
            tell.send(Word::Stop("test")).expect("open");
            tell.send(Word::Ended(ended)).expect("open");
            let asked = std::cell::Cell::new(0);
            (wait(&words, || asked.set(asked.get() + 1)), asked.get())
        };
        assert!(matches!(end(Ended::Stopped), (Ok(()), 1)));
        assert!(matches!(end(Ended::Failed), (Err(Failure::Failed(_)), 1)));
    }
}
