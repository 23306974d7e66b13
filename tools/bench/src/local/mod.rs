//! Runs nodes and the bundled bucket on this machine, for `sakia dev`, the sweep and the cluster benchmarks.

mod process;

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use sakia_client::{BrokerAddress, Connector};

pub use self::process::Process;
use crate::error::BenchError;

/// The files that [`create_certificate`] writes.
pub const KEYSTORE_FILE: &str = "keystore.pem";
pub const TRUSTSTORE_FILE: &str = "truststore.pem";

/// The default secret key of `sakia bucket`.
pub const BUCKET_SECRET_KEY: &str = "sakia-secret";

/// Returns loopback ports that were free a moment ago. They differ, because all are bound at the same time.
///
/// # Errors
/// Fails if `N` loopback ports cannot be bound at the same time.
pub fn free_ports<const N: usize>() -> Result<[u16; N], BenchError> {
    let failed = |error| BenchError::with_context("failed to find a free port", error);
    let mut ports = [0; N];
    let mut listeners = Vec::new();
    for port in &mut ports {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(failed)?;
        *port = listener.local_addr().map_err(failed)?.port();
        listeners.push(listener);
    }
    Ok(ports)
}

/// Returns a command that runs a server of the `sakia` binary `program` for as long as its [`Process`] exists.
pub fn sakia_command(program: &Path, subcommand: &str) -> Command {
    let mut command = Command::new(program);
    command.args([subcommand, "--input", "watched"]);
    command
}

/// Replaces the user's AWS settings with the credentials of the bundled bucket.
pub fn use_bundled_bucket(command: &mut Command, secret_key: &str) {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AWS_")) {
        command.env_remove(name);
    }
    command.env("AWS_ACCESS_KEY_ID", "sakia").env("AWS_SECRET_ACCESS_KEY", secret_key);
}

/// Returns whether the broker at `address` responds, and reports `count` live brokers.
pub fn knows_brokers(connector: &Connector, address: &BrokerAddress, count: usize) -> bool {
    let metadata = connector.connect(address).and_then(|mut client| client.metadata(Some(&[])));
    metadata.is_ok_and(|metadata| metadata.brokers.len() == count)
}

/// Writes a self-signed certificate for the loopback address to `dir`. Returns the configs with which brokers use it,
/// and a connector that trusts it. The connector offers one cipher suite, so that all products use the same.
///
/// # Errors
/// Fails if the files cannot be written.
pub fn create_certificate(dir: &Path) -> Result<(BTreeMap<String, String>, Connector), BenchError> {
    let generated = rcgen::generate_simple_self_signed([Ipv4Addr::LOCALHOST.to_string()])
        .map_err(|error| BenchError::with_context("failed to generate a certificate", error))?;
    let store = |kind: &str, file: &str, pem: String| {
        let path = dir.join(file);
        fs::write(&path, pem).map_err(|error| BenchError::with_context(path.display(), error))?;
        let pairs = [("type", "PEM".to_owned()), ("location", path.display().to_string())];
        Ok::<_, BenchError>(pairs.map(|(key, value)| (format!("ssl.{kind}.{key}"), value)))
    };
    let trust = store("truststore", TRUSTSTORE_FILE, generated.cert.pem())?;
    let key = store("keystore", KEYSTORE_FILE, generated.signing_key.serialize_pem() + &generated.cert.pem())?;
    let client = [("security.protocol", "SSL"), ("ssl.cipher.suites", "TLS_AES_256_GCM_SHA384")];
    let client = client.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).chain(trust.clone());
    Ok((trust.into_iter().chain(key).collect(), Connector::from_properties(&client.collect())?))
}
