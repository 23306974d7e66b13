//! `sakia console`: runs the web console as a client of a cluster.

use std::sync::mpsc;

use clap::Args;
use sakia_cli::ConnectionArgs;
use sakia_cli::error::CliError;
use sakia_cli::stop::{self, Input};
use sakia_config::Listener;
use sakia_console::{ConsoleConfig, LISTEN_KEY, StartError};
use sakia_io::{DriverKind, ShardSpec, Spawner, ThreadSpawner};
use tracing::info;

use crate::{listeners, logging};

const EXAMPLES: &str = "\
If the client properties use SASL, visitors log in as Kafka users, and the console's own user only
samples the charts. Otherwise all visitors have the console's permissions.

The client properties may also have these keys:
  console.listen         the default of --listen
  console.auth.token     a token that visitors must send, as the password of any user
  console.ssl.*          Kafka's ssl.* keys for HTTPS, such as console.ssl.keystore.location
  console.allowed.hosts  the host names with a dot under which it is used without a login or token
  console.plain.http.enable
                         true to take passwords without HTTPS, behind a proxy that encrypts
  console.records        who sees records: auto, all or none
  schema.registry.url    a schema registry, to decode Avro, Protobuf and JSON Schema

Examples:
  # Open a cluster at http://127.0.0.1:8080/.
  sakia console -b kafka-1:9092
  # Serve the users of a secured cluster, with console.ssl.* in the file.
  sakia console --command-config console.properties --listen 0.0.0.0:8080";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsoleArgs {
    /// Address to listen on [default: 127.0.0.1:8080]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<String>,
    /// Whether to stop when standard input is closed
    #[arg(long, hide = true, value_enum, default_value_t = Input::Ignored)]
    input: Input,
    #[command(flatten)]
    connection: ConnectionArgs,
}

enum ConsoleEvent {
    Started(Result<String, StartError>),
    Stop,
}

/// Runs the console until it is stopped. It keeps no files, so it needs no orderly shutdown.
pub(crate) fn run(args: &ConsoleArgs) -> Result<(), CliError> {
    logging::init(args.connection.output.format());
    let mut properties = args.connection.client_properties()?;
    properties.extend(args.listen.clone().map(|address| (LISTEN_KEY.to_owned(), address)));
    let addresses = &args.connection.bootstrap()?.addresses;
    if addresses.is_empty() {
        return Err(CliError::invalid("name a broker with -b"));
    }
    let servers = addresses.iter().map(|address| (address.host().to_owned(), address.port())).collect();
    let mut config = ConsoleConfig::new(servers, &properties).map_err(CliError::invalid)?;
    let host = config.address.ip().to_string();
    let mut listener = Listener { name: LISTEN_KEY.to_owned(), host, port: config.address.port() };
    let _port = listeners::reserve(&mut listener)?;
    config.address.set_port(listener.port);
    // The console gains nothing from io_uring, which many containers forbid.
    sakia_io::select_driver(Some(DriverKind::Epoll)).map_err(CliError::failed)?;
    let (sender, events) = mpsc::channel();
    stop::on_signal(sender.clone(), || ConsoleEvent::Stop).map_err(CliError::failed)?;
    stop::on_input_end(args.input, sender.clone(), ConsoleEvent::Stop).map_err(CliError::failed)?;
    let main = async move || {
        let _ = sender.send(ConsoleEvent::Started(sakia_console::start(config).await));
        std::future::pending().await
    };
    let spec = ShardSpec { name: "console".to_owned(), cpu: None };
    ThreadSpawner.start(spec, Box::new(move || Box::pin(main()))).map_err(CliError::failed)?;
    while let Ok(ConsoleEvent::Started(result)) = events.recv() {
        info!("started the console at {}", result.map_err(CliError::invalid)?);
    }
    Ok(())
}
