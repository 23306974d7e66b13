//! `sakia config`: checks a node's configuration, and describes and alters the configs of topics, groups and
//! brokers, cluster defaults and log levels.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use sakia_client::{BrokerAddress, Client, ClientError, check};
use sakia_config::{ConfigProblem, ConfigSource, ResourceType, Severity, why_ignored};
use sakia_network::node_security::NodeSecurity;
use sakia_protocol::api::ApiKey;
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use serde_json::{Value, json};

use crate::error::CliError;
use crate::output::{print, printable, row, table};
use crate::prompt::ConfirmArgs;
use crate::properties::{Finding, ServerConfigArgs, key_value};
use crate::{ConnectionArgs, OutputArgs, retention};

// Kafka's codes for the resource type and the operations.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const SET: i8 = 0;
pub(crate) const DELETE: i8 = 1;

/// The name under which each source of a value is printed.
const SOURCES: [(ConfigSource, &str); 7] = [
    (ConfigSource::Topic, "topic"),
    (ConfigSource::Group, "group"),
    (ConfigSource::DynamicBroker, "broker"),
    (ConfigSource::DynamicDefault, "cluster"),
    (ConfigSource::StaticBroker, "server.properties"),
    (ConfigSource::Default, "default"),
    (ConfigSource::BrokerLogger, "logger"),
];

const CHECK_EXAMPLES: &str = "\
Examples:
  # Find the mistakes in a file before the node starts.
  sakia config check --config server.properties";

const DESCRIBE_EXAMPLES: &str = "\
Examples:
  # Show the configs of a topic, and where each value comes from.
  sakia config describe orders
  # Show all configs of a broker.
  sakia config describe --broker 1 --all";

const ALTER_EXAMPLES: &str = "\
Examples:
  # Keep the records of a topic for one day. A shorter retention than before needs a confirmation.
  sakia config alter orders retention.ms=86400000
  # Return to the default.
  sakia config alter orders --delete retention.ms
  # Change a default of all brokers.
  sakia config alter --cluster min.insync.replicas=2";

#[derive(Subcommand)]
pub enum ConfigCommand {
    /// Check the configuration that `sakia server` would read, without starting anything
    #[command(after_help = CHECK_EXAMPLES)]
    Check {
        #[command(flatten)]
        config: ServerConfigArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show the configs of a topic, a group or a broker, the cluster defaults, or log levels
    #[command(after_help = DESCRIBE_EXAMPLES)]
    Describe {
        /// Topic name
        #[arg(conflicts_with = "NodeArgs")]
        topic: Option<String>,
        #[command(flatten)]
        node: NodeArgs,
        /// Also show a broker's configs that are not set dynamically
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Change the configs of a topic, a group or a broker, the cluster defaults, or log levels
    #[command(after_help = ALTER_EXAMPLES)]
    Alter {
        /// Topic name, unless an option selects another resource, followed by the configs to set
        #[arg(value_name = "[TOPIC] KEY=VALUE")]
        arguments: Vec<String>,
        #[command(flatten)]
        node: NodeArgs,
        /// Config to set; may be repeated
        #[arg(long = "set", value_name = "KEY=VALUE")]
        set: Vec<String>,
        /// Config to reset to its default; may be repeated
        #[arg(long = "delete", value_name = "KEY")]
        deleted: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

/// The options that select a resource other than a topic.
#[derive(Args)]
#[group(multiple = false)]
pub struct NodeArgs {
    /// The dynamic configs of one broker, which override the cluster defaults
    #[arg(long, value_name = "ID")]
    broker: Option<i32>,
    /// The cluster defaults, which override server.properties on all nodes
    #[arg(long)]
    cluster: bool,
    /// The log levels of one node, until it restarts. For a controller, pass its address as --bootstrap-server
    #[arg(long, value_name = "ID")]
    loggers: Option<i32>,
    /// The configs of a consumer group
    #[arg(long)]
    group: Option<String>,
}

pub(crate) enum Resource {
    Topic(String),
    Group(String),
    Broker(i32),
    Cluster,
    Loggers(i32),
}

impl Resource {
    /// Calls `topic` only if no option selects another resource.
    fn select(node: &NodeArgs, topic: impl FnOnce() -> Option<String>) -> Result<Self, CliError> {
        if let Some(id) = node.broker {
            Ok(Self::Broker(id))
        } else if let Some(id) = node.loggers {
            Ok(Self::Loggers(id))
        } else if let Some(group) = &node.group {
            Ok(Self::Group(group.clone()))
        } else if node.cluster {
            Ok(Self::Cluster)
        } else {
            let missing =
                || CliError::invalid("specify a topic, --group GROUP, --broker ID, --cluster or --loggers ID");
            topic().map(Self::Topic).ok_or_else(missing)
        }
    }

    /// Returns the type and the name in requests.
    fn to_wire(&self) -> (i8, String) {
        match self {
            Self::Topic(topic) => (TOPIC, topic.clone()),
            Self::Group(group) => (ResourceType::Group.to_wire(), group.clone()),
            Self::Broker(id) => (ResourceType::Broker.to_wire(), id.to_string()),
            Self::Cluster => (ResourceType::Broker.to_wire(), String::new()),
            Self::Loggers(id) => (ResourceType::BrokerLogger.to_wire(), id.to_string()),
        }
    }

    /// Returns the keys among `configs` that Sakia stores without any effect, each with the reason.
    ///
    /// Other brokers may implement those keys, so the result is empty unless the cluster has Sakia's feature level.
    pub(crate) fn ignored_keys<'a>(
        &self,
        client: &mut Client,
        configs: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<BTreeMap<&'a str, &'static str>, CliError> {
        let resource_type = ResourceType::from_wire(self.to_wire().0);
        let reason = |(name, value): (&'a str, Option<&str>)| Some((name, why_ignored(resource_type?, name, value?)?));
        let ignored: BTreeMap<&str, &str> = configs.into_iter().filter_map(reason).collect();
        Ok(if ignored.is_empty() || crate::cluster::features::is_sakia(client)? { ignored } else { BTreeMap::new() })
    }

    /// Returns the source of the values that are set on this resource.
    pub(crate) fn own_source(&self) -> ConfigSource {
        match self {
            Self::Topic(_) => ConfigSource::Topic,
            Self::Group(_) => ConfigSource::Group,
            Self::Broker(_) => ConfigSource::DynamicBroker,
            Self::Cluster => ConfigSource::DynamicDefault,
            Self::Loggers(_) => ConfigSource::BrokerLogger,
        }
    }

    pub(crate) fn label(&self) -> String {
        match self {
            Self::Topic(topic) => format!("topic {topic}"),
            Self::Group(group) => format!("group {group}"),
            Self::Broker(id) => format!("broker {id}"),
            Self::Cluster => "the cluster".to_owned(),
            Self::Loggers(id) => format!("the loggers of node {id}"),
        }
    }

    /// Returns the configs with these `keys`, or all of them, with the values that they would otherwise inherit.
    pub(crate) fn describe(
        &self,
        client: &mut Client,
        keys: Option<Vec<String>>,
    ) -> Result<Vec<DescribeConfigsResourceResult>, ClientError> {
        let (resource_type, resource_name) = self.to_wire();
        let resources = vec![DescribeConfigsResource { resource_type, resource_name, configuration_keys: keys }];
        let request = DescribeConfigsRequest { resources, include_synonyms: true, ..Default::default() };
        let result = client.call(&request)?.results.pop().unwrap_or_default();
        check(result.error_code, &self.label(), result.error_message.as_deref())?;
        Ok(result.configs)
    }

    /// Applies the changes together, or only checks that they are valid.
    pub(crate) fn alter(
        &self,
        client: &mut Client,
        configs: Vec<AlterableConfig>,
        validate_only: bool,
    ) -> Result<(), CliError> {
        let (resource_type, resource_name) = self.to_wire();
        let resources = vec![AlterConfigsResource { resource_type, resource_name, configs }];
        for response in client.call(&IncrementalAlterConfigsRequest { resources, validate_only })?.responses {
            check(response.error_code, &self.label(), response.error_message.as_deref())?;
        }
        Ok(())
    }

    /// Connects to the node that handles requests for this resource.
    pub(crate) fn connect(&self, connection: &ConnectionArgs) -> Result<Client, CliError> {
        let mut client = connection.connect()?;
        let (Self::Broker(id) | Self::Loggers(id)) = *self else { return Ok(client) };
        // Only a controller has no Metadata API.
        if client.versions().highest(ApiKey::Metadata).is_none() {
            return Ok(client);
        }
        let brokers = client.metadata(Some(&[]))?.brokers;
        let Some(broker) = brokers.iter().find(|broker| broker.node_id == id) else {
            return Err(CliError::failed(format!(
                "node {id} is not a running broker; to reach a controller or to alter a stopped broker, pass a \
                 controller's address as --bootstrap-server"
            )));
        };
        Ok(client.connect_to(&BrokerAddress::of(broker)?)?)
    }
}

pub(crate) fn run(command: ConfigCommand) -> Result<(), CliError> {
    match command {
        ConfigCommand::Check { config, output } => check_node(&config, &output),
        ConfigCommand::Describe { topic, node, all, connection } => {
            describe(&Resource::select(&node, || topic)?, all, &connection)
        }
        ConfigCommand::Alter { arguments, node, set, deleted, confirm, connection } => {
            let mut arguments = arguments.into_iter().peekable();
            let resource = Resource::select(&node, || arguments.next_if(|first| !first.contains('=')))?;
            let configs = parse_changes(&arguments.chain(set).collect::<Vec<_>>(), &deleted)?;
            if configs.is_empty() {
                return Err(CliError::invalid("nothing to change: specify KEY=VALUE or --delete KEY"));
            }
            retention::confirm(&resource, &configs, confirm, &connection)?;
            alter(&resource, &configs, &connection)
        }
    }
}

/// Prints all problems of a node's configuration, and fails if the node would not start with it.
fn check_node(args: &ServerConfigArgs, output: &OutputArgs) -> Result<(), CliError> {
    let (mut config, mut findings) = args.check()?;
    if let Some(Err(error)) = config.as_ref().map(|config| NodeSecurity::check_blocking(&config.security)) {
        let problem = ConfigProblem { severity: Severity::Error, key: None, message: error.to_string() };
        findings.push(Finding { problem, origin: None });
        config = None;
    }
    let severity = |finding: &Finding| match finding.problem.severity {
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Error => "error",
    };
    let problems = findings.iter().map(|finding| {
        let problem = &finding.problem;
        let origin = finding.origin.as_ref().map(ToString::to_string);
        json!({ "severity": severity(finding), "key": problem.key, "origin": origin, "message": problem.message })
    });
    print(output.format(), &json!({ "valid": config.is_some(), "problems": problems.collect::<Vec<_>>() }), || {
        let lines = findings.iter().map(|finding| format!("{}: {finding}\n", severity(finding)));
        lines.chain(config.is_some().then(|| "the configuration is valid\n".to_owned())).collect()
    })?;
    if config.is_some() { Ok(()) } else { Err(CliError::invalid("the configuration has errors")) }
}

/// Converts the `KEY=VALUE` arguments to set, and the keys to reset, to the entries of a request.
pub(crate) fn parse_changes(set: &[String], deleted: &[String]) -> Result<Vec<AlterableConfig>, CliError> {
    let mut configs = Vec::new();
    for text in set {
        let (name, value) = key_value("config", text)?;
        configs.push(AlterableConfig { name: name.to_owned(), config_operation: SET, value: Some(value.to_owned()) });
    }
    for name in deleted {
        configs.push(AlterableConfig { name: name.clone(), config_operation: DELETE, value: None });
    }
    Ok(configs)
}

fn describe(resource: &Resource, all: bool, connection: &ConnectionArgs) -> Result<(), CliError> {
    let source = |id: i8| SOURCES.iter().find(|(source, _)| source.to_wire() == id).map_or("unknown", |(_, name)| name);
    let mut client = resource.connect(connection)?;
    let mut configs = resource.describe(&mut client, None)?;
    if matches!(resource, Resource::Broker(_)) && !all {
        let dynamic = [ConfigSource::DynamicBroker, ConfigSource::DynamicDefault].map(ConfigSource::to_wire);
        configs.retain(|config| dynamic.contains(&config.config_source));
    }
    let set = configs.iter().filter(|config| config.config_source != ConfigSource::Default.to_wire());
    let ignored =
        resource.ignored_keys(&mut client, set.map(|it| (it.name.as_str(), it.value.as_deref().or(Some("")))))?;
    let values = configs.iter().map(|config| {
        let own = config.config_source == resource.own_source().to_wire();
        json!({
            "name": config.name,
            "value": config.value,
            "own": own,
            "source": source(config.config_source),
            "no_effect": ignored.contains_key(config.name.as_str()),
        })
    });
    print(connection.output.format(), &json!(values.collect::<Vec<_>>()), || {
        let rows = configs.iter().map(|config| {
            let value = config.value.as_deref().unwrap_or(if config.is_sensitive { "(hidden)" } else { "" });
            let note = if ignored.contains_key(config.name.as_str()) { " (no effect)" } else { "" };
            row([&config.name, &value, &format!("{}{note}", source(config.config_source))])
        });
        table(&["config", "value", "source"], rows)
    })
}

fn alter(resource: &Resource, configs: &[AlterableConfig], connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut client = resource.connect(connection)?;
    let ignored =
        resource.ignored_keys(&mut client, configs.iter().map(|it| (it.name.as_str(), it.value.as_deref())))?;
    resource.alter(&mut client, configs.to_vec(), false)?;
    let changed: Vec<&str> = configs.iter().map(|it| it.name.as_str()).filter(|it| !ignored.contains_key(it)).collect();
    let mut output = match resource {
        Resource::Topic(topic) => json!({ "topic": topic, "changed": changed }),
        Resource::Group(group) => json!({ "group": group, "changed": changed }),
        Resource::Broker(id) | Resource::Loggers(id) => json!({ "node": id, "changed": changed }),
        Resource::Cluster => json!({ "changed": changed }),
    };
    output["no_effect"] = ignored_json(&ignored);
    print(connection.output.format(), &output, || {
        let changed =
            (!changed.is_empty()).then(|| format!("changed {} of {}\n", changed.join(", "), resource.label()));
        changed.unwrap_or_default() + &ignored_text(&ignored)
    })
}

pub(crate) fn ignored_json(ignored: &BTreeMap<&str, &str>) -> Value {
    ignored.iter().map(|(name, reason)| json!({ "name": name, "reason": reason })).collect()
}

pub(crate) fn ignored_text(ignored: &BTreeMap<&str, &str>) -> String {
    let line =
        |(name, reason): (&&str, &&str)| format!("{} was stored, but has no effect. {reason}\n", printable(name));
    ignored.iter().map(line).collect()
}
