//! Completes the listeners of a config with what depends on this machine, and reserves their ports.
//!
//! Afterwards every bound listener has an IP address and a port, and every advertised listener has a host and a port.

use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as SocketName, UnixListener};
use std::path::Path;
use std::time::{Duration, Instant};

use sakia_cli::error::CliError;
use sakia_cli::host::read_file;
use sakia_config::{BrokerConfig, Listener};
use sakia_io::Resolver;
use tracing::warn;

/// How long to wait for a port to become free. The kernel tears down the io_uring of a killed process, and with it the
/// listening sockets, shortly after the process itself.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reserves an address for this process until it is dropped. Shards share a port with `SO_REUSEPORT`, so without a
/// reservation a second process could bind it too and receive half of the connections.
pub(crate) struct PortLock {
    _name: UnixListener,
}

/// Resolves and reserves the addresses of all listeners and of the HTTP server, and completes the advertised ones.
pub(crate) fn prepare(config: &mut BrokerConfig) -> Result<Vec<PortLock>, CliError> {
    let ports: Vec<u16> = config.listeners.iter().chain(&config.controller_listeners).map(|one| one.port).collect();
    let mut locks = Vec::new();
    for listener in config.listeners.iter_mut().chain(&mut config.controller_listeners) {
        let shares_port = listener.port != 0 && ports.iter().filter(|port| **port == listener.port).count() > 1;
        // As in Java, a wildcard address accepts both IPv4 and IPv6.
        if listener.is_wildcard() && !shares_port && has_dual_stack() {
            listener.host = Ipv6Addr::UNSPECIFIED.to_string();
        }
        locks.push(reserve(listener)?);
    }
    if let Some((host, port)) = &mut config.http_address {
        let mut listener = Listener { name: "http.port".to_owned(), host: host.clone(), port: *port };
        // Kafka has no such port, so its configs for several nodes on one machine cannot avoid a conflict.
        let lock = reserve(&mut listener).or_else(|error| {
            if config.properties.contains_key("http.port") {
                return Err(error);
            }
            listener.port = 0;
            reserve(&mut listener).inspect(|_| warn!("{error}; serving HTTP on port {} instead", listener.port))
        });
        locks.push(lock?);
        *host = listener.host;
        *port = listener.port;
    }
    for advertised in config.advertised_listeners.iter_mut().chain(&mut config.advertised_controller_listeners) {
        if advertised.host.is_empty() {
            advertised.host = machine_name(&read_file)
                .ok_or_else(|| CliError::invalid("this machine has no host name; set advertised.listeners"))?;
        }
        if advertised.port == 0 {
            let mut bound = config.listeners.iter().chain(&config.controller_listeners);
            advertised.port = bound.find(|one| one.name == advertised.name).expect("the listener is bound").port;
        }
    }
    Ok(locks)
}

/// Describes each listener, with its advertised address if that is a different one.
pub(crate) fn describe(config: &BrokerConfig) -> impl Iterator<Item = String> {
    config.listeners.iter().chain(&config.controller_listeners).map(|bound| {
        let mut advertised = config.advertised_listeners.iter().chain(&config.advertised_controller_listeners);
        match advertised.find(|advertised| advertised.name == bound.name && *advertised != bound) {
            Some(advertised) => format!("{bound} (advertised as {})", advertised.address()),
            None => bound.to_string(),
        }
    })
}

/// Returns whether a socket that binds `::` also accepts IPv4 connections.
fn has_dual_stack() -> bool {
    read_file(Path::new("/proc/sys/net/ipv6/bindv6only")).is_some_and(|value| value.trim() == "0")
        && TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// Returns the host name of this machine. It is fully qualified if `/etc/hosts` has that form, as in a Kubernetes pod.
fn machine_name(read: &dyn Fn(&Path) -> Option<String>) -> Option<String> {
    let name = read(Path::new("/proc/sys/kernel/hostname"))?.trim().to_owned();
    let hosts = read(Path::new("/etc/hosts")).unwrap_or_default();
    let prefix = format!("{name}.");
    let entries = hosts.lines().filter_map(|line| line.split('#').next());
    let entries = entries.filter(|entry| entry.split_whitespace().any(|alias| alias == name));
    let qualified = entries.filter_map(|entry| entry.split_whitespace().nth(1)).find(|host| host.starts_with(&prefix));
    Some(qualified.map_or_else(|| name.clone(), str::to_owned)).filter(|name| !name.is_empty())
}

/// Resolves the host of a listener. As in Java, an IPv4 address is preferred.
fn resolve(listener: &Listener) -> Result<SocketAddr, CliError> {
    if let Some(address) = listener.socket_address() {
        return Ok(address);
    }
    let unresolved = |reason: &dyn std::fmt::Display| {
        let Listener { name, host, .. } = listener;
        CliError::invalid(format!("cannot resolve the host `{host}` ({name}): {reason}"))
    };
    let resolution = Resolver::system().resolve_blocking(&listener.host, listener.port, Duration::MAX);
    let addresses = resolution.map_err(|error| unresolved(&error))?.addresses;
    addresses.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or_else(|| unresolved(&"it has no address"))
}

/// Replaces a host name with its address and port 0 with a free port, and reserves the result. If the shards bound port
/// 0 themselves, each would get a different port.
pub(crate) fn reserve(listener: &mut Listener) -> Result<PortLock, CliError> {
    let requested = resolve(listener)?;
    let name = &listener.name;
    let taken = || CliError::invalid(format!("port {} ({name}) is in use by another process", requested.port()));
    let until = Instant::now() + PORT_RELEASE_TIMEOUT;
    let address = loop {
        // This bind does not use `SO_REUSEPORT`, so it fails if any process listens on the address.
        match TcpListener::bind(requested).and_then(|probe| probe.local_addr()) {
            Ok(address) => break address,
            Err(error) if error.kind() != std::io::ErrorKind::AddrInUse => {
                return Err(CliError::invalid(format!("cannot listen on {requested} ({name}): {error}")));
            }
            Err(_) if Instant::now() >= until => return Err(taken()),
            Err(_) => std::thread::sleep(PORT_POLL_INTERVAL),
        }
    };
    // An abstract socket name is scoped to the network namespace, like the port, and is released when the process
    // exits.
    let lock_name = SocketName::from_abstract_name(format!("sakia-port-{address}")).map_err(CliError::invalid)?;
    let lock = UnixListener::bind_addr(&lock_name).map_err(|_| taken())?;
    listener.port = address.port();
    listener.host = match address {
        SocketAddr::V6(address) if address.scope_id() != 0 => format!("{}%{}", address.ip(), address.scope_id()),
        _ => address.ip().to_string(),
    };
    Ok(PortLock { _name: lock })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(host: &str, port: u16) -> Listener {
        Listener { name: "PLAINTEXT".into(), host: host.into(), port }
    }

    #[test]
    fn port_in_use_is_reported_with_its_listener() {
        let other = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = other.local_addr().expect("bound").port();
        let reserve_on = |host| reserve(&mut listener(host, port));
        let Err(CliError::Invalid(reason)) = reserve_on("127.0.0.1") else { panic!("the port is taken") };
        assert!(reason.contains(&port.to_string()) && reason.contains("PLAINTEXT"), "{reason}");
        drop(other);
        let lock = reserve_on("127.0.0.1").unwrap_or_else(|_| panic!("the port is free"));
        assert!(reserve_on("localhost").is_err(), "two servers must not share an address");
        assert!(reserve_on("127.0.0.2").is_ok(), "another address may use the same port");
        drop(lock);
        assert!(reserve_on("127.0.0.1").is_ok());
    }

    #[test]
    fn host_name_and_port_zero_are_replaced() {
        // The resolver ignores case, so this name is not the `localhost` that needs no lookup.
        let mut listener = listener("LOCALHOST", 0);
        assert!(reserve(&mut listener).is_ok());
        assert!(listener.host == "127.0.0.1" && listener.port != 0, "{listener}");
    }

    #[test]
    fn machine_name_is_qualified_from_the_hosts_file() {
        let name = |hosts: &str| {
            machine_name(&|path| Some(if path.ends_with("hosts") { hosts } else { "kafka-0\n" }.to_owned())).unwrap()
        };
        assert_eq!(name("127.0.0.1 localhost\n10.0.0.7\tkafka-0.kafka.ns.svc\tkafka-0\n"), "kafka-0.kafka.ns.svc");
        assert_eq!(name("127.0.0.1 localhost kafka-0\n# 10.0.0.7 kafka-0.old kafka-0\n"), "kafka-0");
    }
}
