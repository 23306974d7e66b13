//! `sakia bucket`: runs the embedded S3-compatible server as its own process.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use clap::Args;
use sakia_bucket::BucketConfig;
use sakia_cli::OutputArgs;
use sakia_cli::error::CliError;
use sakia_cli::stop::{self, Input};
use sakia_io::user_file;
use sakia_network::tls::read_tls_inputs_blocking;
use sakia_remote::profile::StoreProfile;
use sakia_security::config::{StoreSource, TlsConfig};
use sakia_security::tls::{StoreError, TlsConfigError, server_config};

use crate::logging;

const EXAMPLES: &str = "\
Without --profile, the bucket is an ideal store: its latency is constant, and it has no limits and no faults.
With --json, the log goes to standard output as one JSON object per line.

Examples:
  # Serve the objects in a directory.
  sakia bucket --data ./bucket
  # Behave like a general-purpose S3 bucket.
  sakia bucket --data ./bucket --profile s3";

/// The options that select how the bucket behaves.
#[derive(Args)]
pub(crate) struct ProfileArgs {
    /// Store whose latency, limits and routine faults the bucket imitates
    #[arg(long, value_name = "STORE", value_parser = StoreProfile::NAMED.map(|(name, _)| name))]
    #[arg(conflicts_with_all = ["put_latency", "get_latency"])]
    profile: Option<String>,
    /// Constant latency of a PUT request to an ideal store, in milliseconds [default: 5]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=60_000))]
    put_latency: Option<u64>,
    /// Constant latency of all other requests to an ideal store, in milliseconds [default: 4]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=60_000))]
    get_latency: Option<u64>,
}

impl ProfileArgs {
    /// Returns the name of the selected profile, which is also that of its price list. The default is S3 Express.
    pub(crate) fn store_name(&self) -> &str {
        self.profile.as_deref().unwrap_or("s3-express")
    }

    /// Returns the options of `sakia bucket` for these latencies, or for [`Self::store_name`] if there are none.
    pub(crate) fn bucket_options(&self) -> Vec<String> {
        let latencies = [("put", self.put_latency), ("get", self.get_latency)];
        let options: Vec<_> =
            latencies.into_iter().filter_map(|(verb, ms)| Some(format!("--{verb}-latency={}", ms?))).collect();
        if options.is_empty() { vec![format!("--profile={}", self.store_name())] } else { options }
    }

    fn profile(&self) -> StoreProfile {
        let put = self.put_latency.map_or(StoreProfile::IDEAL.put.base, Duration::from_millis);
        let get = self.get_latency.map_or(StoreProfile::IDEAL.get.base, Duration::from_millis);
        self.profile.as_deref().and_then(StoreProfile::named).unwrap_or(StoreProfile::ideal(put, get))
    }
}

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BucketArgs {
    /// Directory in which objects are stored
    #[arg(long)]
    data: PathBuf,
    /// IP address to listen on; the credentials are fixed and public, so use only a trusted network
    #[arg(long, default_value = "127.0.0.1")]
    host: IpAddr,
    /// Port to listen on
    #[arg(long, default_value_t = 9000)]
    port: u16,
    /// Serve HTTPS with the unencrypted private key and the certificate chain in this PEM file
    #[arg(long, value_name = "FILE")]
    keystore: Option<PathBuf>,
    #[command(flatten)]
    store: ProfileArgs,
    /// File with the secret key that replaces the public one
    #[arg(long, hide = true)]
    secret_key_file: Option<PathBuf>,
    /// Whether to stop when standard input is closed
    #[arg(long, hide = true, value_enum, default_value_t = Input::Ignored)]
    input: Input,
    #[command(flatten)]
    output: OutputArgs,
}

/// Serves requests until a signal arrives or a watched standard input is closed. Objects are written atomically, so
/// shutdown does not need to wait for anything.
pub(crate) fn run(args: &BucketArgs) -> Result<(), CliError> {
    logging::init(args.output.format());
    let mut config = BucketConfig {
        listen: SocketAddr::new(args.host, args.port),
        profile: args.store.profile(),
        ..BucketConfig::new(args.data.clone())
    };
    if let Some(file) = &args.secret_key_file {
        let unreadable = |error| CliError::invalid(format!("cannot read {}: {error}", file.display()));
        user_file::read_text(file).map_err(unreadable)?.trim().clone_into(&mut config.secret_key);
    }
    if let Some(path) = args.keystore.clone() {
        let tls = TlsConfig { keystore: Some(StoreSource::File { path, password: None }), ..TlsConfig::default() };
        let server = read_tls_inputs_blocking(&tls).and_then(|inputs| server_config(&tls, &inputs));
        config.tls = Some(Arc::new(server.map_err(keystore_error)?));
    }
    let (stop_sender, stop) = mpsc::channel();
    stop::on_signal(stop_sender.clone(), || ()).map_err(CliError::failed)?;
    stop::on_input_end(args.input, stop_sender, ()).map_err(CliError::failed)?;
    let bucket = sakia_bucket::start(config).map_err(CliError::invalid)?;
    tracing::info!(address = %bucket.address(), data = %args.data.display(), "bucket server is listening");
    // An error means that all senders were dropped, which is also a reason to stop.
    let _ = stop.recv();
    drop(bucket);
    Ok(())
}

/// Replaces the advice to check a broker's password settings, which this command does not have.
fn keystore_error(error: TlsConfigError) -> CliError {
    match error {
        TlsConfigError::Store {
            name,
            source: StoreError::WrongStorePassword | StoreError::WrongKeyPassword | StoreError::Undecryptable(_),
        } => CliError::invalid(format!(
            "cannot use {name}: it needs a password; pass a PEM file with an unencrypted key"
        )),
        other => CliError::invalid(other),
    }
}
