//! `sakia quota`: sets, lists and deletes the quotas of users, client ids and IP addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clap::{Args, Subcommand};
use sakia_admin::{format, parse};
use sakia_client::ClientQuotaEntity;
use sakia_metadata::client_quota::QuotaKind;
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{print, row, table};
use crate::prompt::ConfirmArgs;

const SET_EXAMPLES: &str = "\
Each quota applies on each broker separately.

Examples:
  # Limit the throughput of a user.
  sakia quota set --user alice --producer-byte-rate 10MB/s --consumer-byte-rate 20MB/s
  # Limit reads from tiered storage for each user without such a quota.
  sakia quota set --default-user --remote-fetch-byte-rate 50MB/s
  # Limit the request time of one application.
  sakia quota set --user alice --client-id backfill --request-percentage 25";

const DELETE_EXAMPLES: &str = "\
Examples:
  # Delete all quotas of a user.
  sakia quota delete --user alice
  # Delete one of them, without asking.
  sakia quota delete --user alice producer_byte_rate --yes";

const LIST_EXAMPLES: &str = "\
Examples:
  # List all quotas.
  sakia quota list
  # List those of one user.
  sakia quota list --user alice";

#[derive(Subcommand)]
pub enum QuotaCommand {
    /// Set quotas of a user, a client id, both together, or an IP address
    #[command(after_help = SET_EXAMPLES)]
    Set {
        #[command(flatten)]
        entity: EntityArgs,
        #[command(flatten)]
        quotas: QuotaArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// List all quotas, or those of the entities that include the given one
    #[command(after_help = LIST_EXAMPLES)]
    List {
        #[command(flatten)]
        entity: EntityArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Delete quotas of an entity
    #[command(after_help = DELETE_EXAMPLES)]
    Delete {
        /// Quotas to delete, as `sakia quota list` names them; defaults to all
        #[arg(value_name = "QUOTA")]
        keys: Vec<String>,
        #[command(flatten)]
        entity: EntityArgs,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

/// The arguments that name the subject of a quota.
#[derive(Args)]
pub struct EntityArgs {
    /// User name
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Each user without a more specific quota
    #[arg(long, conflicts_with = "user")]
    default_user: bool,
    /// Client id. Clients choose their ids, so only a quota with a user is a safeguard
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// Each client id without a more specific quota
    #[arg(long, conflicts_with = "client_id")]
    default_client_id: bool,
    /// IP address, for --connection-creation-rate
    #[arg(long, conflicts_with_all = ["user", "default_user", "client_id", "default_client_id"])]
    ip: Option<IpAddr>,
    /// Each IP address without its own quota
    #[arg(long, conflicts_with_all = ["user", "default_user", "client_id", "default_client_id", "ip"])]
    default_ip: bool,
}

impl EntityArgs {
    fn entity(&self) -> ClientQuotaEntity {
        // ACLs name a user by its principal, but quotas do not.
        let user = self.user.as_deref().map(|name| name.strip_prefix("User:").unwrap_or(name).to_owned());
        let parts = [
            ("user", user, self.default_user),
            ("client-id", self.client_id.clone(), self.default_client_id),
            ("ip", self.ip.map(|ip| ip.to_string()), self.default_ip),
        ];
        let given = parts.into_iter().filter(|(_, name, is_default)| name.is_some() || *is_default);
        given.map(|(entity_type, name, _)| (entity_type.to_owned(), name)).collect()
    }

    fn required(&self) -> Result<ClientQuotaEntity, CliError> {
        let entity = self.entity();
        if entity.is_empty() {
            return Err(CliError::invalid("name an entity with --user, --client-id, --ip or their --default- forms"));
        }
        Ok(entity)
    }
}

/// The values of quotas.
#[derive(Args)]
#[group(required = true, multiple = true)]
pub struct QuotaArgs {
    /// Produced bytes per second, such as 10MB/s
    #[arg(long, value_name = "RATE", value_parser = parse_byte_rate)]
    producer_byte_rate: Option<f64>,
    /// Fetched bytes per second
    #[arg(long, value_name = "RATE", value_parser = parse_byte_rate)]
    consumer_byte_rate: Option<f64>,
    /// Bytes per second that are fetched from tiered storage; Apache Kafka does not have this quota
    #[arg(long, value_name = "RATE", value_parser = parse_byte_rate)]
    remote_fetch_byte_rate: Option<f64>,
    /// Time spent on requests, where 100 is all the time of one thread
    #[arg(long, value_name = "PERCENT", value_parser = parse_positive)]
    request_percentage: Option<f64>,
    /// Partitions created or deleted per second
    #[arg(long, value_name = "N", value_parser = parse_positive)]
    controller_mutation_rate: Option<f64>,
    /// New connections per second from an IP address
    #[arg(long, value_name = "N", value_parser = parse_positive)]
    connection_creation_rate: Option<f64>,
}

impl QuotaArgs {
    fn values(&self) -> BTreeMap<String, f64> {
        let values = [
            (QuotaKind::Produce, self.producer_byte_rate),
            (QuotaKind::Fetch, self.consumer_byte_rate),
            (QuotaKind::RemoteFetch, self.remote_fetch_byte_rate),
            (QuotaKind::RequestTime, self.request_percentage),
            (QuotaKind::ControllerMutations, self.controller_mutation_rate),
            (QuotaKind::ConnectionRate, self.connection_creation_rate),
        ];
        values.into_iter().filter_map(|(kind, value)| Some((kind.key().to_owned(), value?))).collect()
    }
}

fn parse_byte_rate(text: &str) -> Result<f64, String> {
    parse::byte_rate(text).map(|bytes| bytes as f64)
}

fn parse_positive(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0).ok_or("expected a number above 0")
}

pub(crate) fn run(command: QuotaCommand) -> Result<(), CliError> {
    match command {
        QuotaCommand::Set { entity, quotas, connection } => {
            let entity = entity.required()?;
            let quotas = quotas.values();
            let changes: Vec<_> = quotas.iter().map(|(key, value)| (key.as_str(), Some(*value))).collect();
            connection.connect()?.alter_client_quotas(&entity, &changes)?;
            show(&BTreeMap::from([(entity, quotas)]), &connection)
        }
        QuotaCommand::List { entity, connection } => {
            let wanted = entity.entity();
            let mut quotas = connection.connect()?.client_quotas()?;
            quotas.retain(|entity, _| wanted.iter().all(|(entity_type, name)| entity.get(entity_type) == Some(name)));
            show(&quotas, &connection)
        }
        QuotaCommand::Delete { keys, entity, confirm, connection } => {
            delete(&entity.required()?, &keys, confirm, &connection)
        }
    }
}

fn delete(
    entity: &ClientQuotaEntity,
    keys: &[String],
    confirm: ConfirmArgs,
    connection: &ConnectionArgs,
) -> Result<(), CliError> {
    let mut quotas = connection.connect()?.client_quotas()?.remove(entity).unwrap_or_default();
    let keys: Vec<_> = keys.iter().map(|key| key.replace('-', "_")).collect();
    let missing = keys.iter().find(|key| !quotas.contains_key(*key)).map(String::as_str);
    if let Some(missing) = missing.or(quotas.is_empty().then_some("quotas")) {
        let entity = describe(entity);
        return Err(CliError::failed(format!("{entity} has no {missing}; `sakia quota list` shows all quotas")));
    }
    quotas.retain(|key, _| keys.is_empty() || keys.contains(key));
    let deleted: Vec<_> = quotas.keys().map(String::as_str).collect();
    confirm.confirm(&format!("Delete {} of {}?", deleted.join(", "), describe(entity)))?;
    connection.connect()?.alter_client_quotas(entity, &deleted.iter().map(|key| (*key, None)).collect::<Vec<_>>())?;
    print(connection.output.format(), &json!({ "entity": entity, "deleted": deleted }), || {
        format!("deleted {} of {}\n", deleted.join(", "), describe(entity))
    })
}

fn show(
    quotas: &BTreeMap<ClientQuotaEntity, BTreeMap<String, f64>>,
    connection: &ConnectionArgs,
) -> Result<(), CliError> {
    let value: Value = quotas.iter().map(|(entity, quotas)| json!({ "entity": entity, "quotas": quotas })).collect();
    print(connection.output.format(), &value, || {
        let mut rows = Vec::new();
        for (entity, quotas) in quotas {
            rows.extend(quotas.iter().map(|(key, value)| row([&describe(entity), key, &format_value(key, *value)])));
        }
        table(&["entity", "quota", "per broker"], rows)
    })
}

/// Describes an entity, such as `user alice, default client-id`.
fn describe(entity: &ClientQuotaEntity) -> String {
    let parts = entity.iter().rev().map(|(entity_type, name)| match name {
        Some(name) => format!("{entity_type} {name}"),
        None => format!("default {entity_type}"),
    });
    parts.collect::<Vec<_>>().join(", ")
}

fn format_value(key: &str, value: f64) -> String {
    match QuotaKind::from_key(key) {
        Some(QuotaKind::Produce | QuotaKind::Fetch | QuotaKind::RemoteFetch) => format::byte_rate(value),
        Some(QuotaKind::RequestTime) => format!("{value} %"),
        _ => format!("{value}/s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_rates_have_units() {
        assert_eq!(["10MB/s", "1MiB", "4096"].map(parse_byte_rate), [Ok(1e7), Ok(1_048_576.0), Ok(4096.0)]);
        assert!(["0", "-1", "10Mb/s", "fast", ""].iter().all(|text| parse_byte_rate(text).is_err()));
        assert_eq!(format_value("producer_byte_rate", 1e7), "10 MB/s");
        assert_eq!(format_value("request_percentage", 12.5), "12.5 %");
    }
}
