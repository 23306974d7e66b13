//! `sakia cluster bundle`: saves the state of a cluster in an archive for troubleshooting.
//!
//! `sections` asks the cluster and `files` reads what the user names. Everything passes through `redact` on its way
//! into the `archive`. A part that fails is listed in the manifest and does not stop the others. No request reads
//! records, and a file that is not text is rejected.

mod archive;
mod files;
mod sections;

use std::path::PathBuf;
use std::time::SystemTime;

use clap::Args;
use sakia_admin::format::{self, quantity};
use sakia_admin::parse;
use serde_json::json;

use self::archive::Archive;
use super::health;
use super::redact::Redactor;
use super::survey::{Survey, TimeoutArgs};
use crate::error::CliError;
use crate::output::{print, printable};
use crate::progress::{Progress, Unit};
use crate::{ConnectionArgs, properties, tune};

const EXAMPLES: &str = "\
The archive has the names of hosts, topics, groups, clients and users. Its manifest.json lists
what is included, what failed and what was redacted. Read it before you share it.

Examples:
  # Save the state of the cluster.
  sakia cluster bundle -b kafka-1:9092
  # On a broker's host, add its config file and its log.
  sakia cluster bundle --config /etc/sakia/server.properties --log /var/log/sakia.log
  # Take the log from the journal.
  journalctl -u sakia --since -2h | sakia cluster bundle --log /dev/stdin --output bundle.tar.gz";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct BundleArgs {
    /// Archive to create [default: sakia-bundle-TIME.tar.gz]
    #[arg(short = 'o', long = "output", value_name = "FILE")]
    path: Option<PathBuf>,
    /// Properties files to include; the first one also tells which disks of this host to inspect
    #[arg(long = "config", value_name = "FILE", num_args = 1..)]
    configs: Vec<PathBuf>,
    /// Text logs to include
    #[arg(long = "log", value_name = "FILE", num_args = 1..)]
    logs: Vec<PathBuf>,
    /// Size of the end of each log that is included
    #[arg(long, value_name = "SIZE", default_value = "16MiB", value_parser = parse_log_size)]
    log_size: u64,
    #[command(flatten)]
    requests: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_log_size(text: &str) -> Result<u64, &'static str> {
    let size = parse::size(text).ok().filter(|size| (1000..=1 << 30).contains(size));
    size.ok_or("expected a size from 1kB to 1GiB, such as 100MB")
}

pub(super) fn run(args: &BundleArgs) -> Result<(), CliError> {
    let bootstrap = args.connection.bootstrap()?;
    if let Some(missing) = args.configs.iter().chain(&args.logs).find(|path| !path.exists()) {
        return Err(CliError::invalid(format!("{} does not exist", missing.display())));
    }
    // All secrets are learned first, because any part may contain them.
    let mut redactor = Redactor::new();
    redactor.learn(properties::variables());
    redactor.learn(args.connection.client_properties()?);
    let configs: Vec<_> = args.configs.iter().map(|path| files::read_properties(path, &mut redactor)).collect();

    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let name = format!("sakia-bundle-{}", time.replace(['-', ':'], ""));
    let path = args.path.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    let progress = Progress::new(args.connection.output.format(), "collecting", Unit::Items, None);
    let mut archive = Archive::create(&path, name, redactor, progress)?;
    match Survey::start(bootstrap, args.requests.request_timeout) {
        Ok(survey) => sections::add_all(&mut archive, &survey),
        Err(error) => {
            archive.add_text("health.txt", Ok(health::Report::without_brokers(&error).to_text()));
            archive.add_failure("metadata.json", &error.into());
        }
    }
    let host = tune::describe_host(args.configs.first().map(PathBuf::as_path), &[]);
    archive.add_json("host.json", host.map(|(_, findings)| findings));
    for (index, (path, properties)) in args.configs.iter().zip(configs).enumerate() {
        archive.add_properties(&files::entry_name("configs", index, path), properties);
    }
    for (index, path) in args.logs.iter().enumerate() {
        archive.add_text(&files::entry_name("logs", index, path), files::read_log(path, args.log_size));
    }
    let manifest = archive.finish(&time)?;

    let bytes = path.metadata().map_err(CliError::failed)?.len();
    let value = json!({ "file": path.to_string_lossy(), "bytes": bytes, "manifest": manifest });
    print(args.connection.output.format(), &value, || {
        let failed = manifest.failed.iter().map(|it| format!("missing {}: {}\n", it.file, printable(&it.error)));
        let redacted: usize = manifest.included.iter().flat_map(|file| file.redacted.values()).sum();
        format!(
            "{}wrote {} ({}) with {} and {}; read it before you share it\n",
            failed.collect::<String>(),
            path.display(),
            format::bytes(bytes as f64),
            quantity(manifest.included.len(), "file"),
            quantity(redacted, "redaction")
        )
    })
}
