//! `sakia cost clients`: divides the bill among clients, and lists their cross-zone traffic and their reads from
//! tiered storage (KIP-1267).
//!
//! The command adds each client's consumer groups to the clients of the [`Bill`] and to the brokers' [`TieredReads`],
//! and sorts the rows by cost.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use sakia_admin::bill::readers::{METRIC_PREFIXES, ReadUsage, TieredReads};
use sakia_admin::bill::{
    Attribution, Bill, CLIENT_METRIC_PREFIXES, Charges, ClientCause, ClientCost, OwnerCost, TOPIC_METRIC_PREFIXES,
};
use sakia_admin::format;
use sakia_client::check;
use sakia_metrics::{label_value, samples};
use sakia_protocol::api::error::ErrorCode;
use sakia_remote::cost::GIB;
use serde_json::{Value, json};

use super::owners;
use super::readings::{SourceArgs, partial};
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::group::for_each_broker;
use crate::output::{print, printable, table_with_numbers};

#[derive(Args)]
pub struct ClientsArgs {
    /// Show one row per principal, which a client cannot forge
    #[arg(long, conflicts_with = "by_group")]
    by_principal: bool,
    /// Show one row per consumer group instead of per client and topic. A client that has left its group is attributed
    /// to it only if the client id contains the group, as Java's default ids do (consumer-GROUP-1)
    #[arg(long)]
    by_group: bool,
    #[command(flatten)]
    source: SourceArgs,
}

/// What the rows of the report are grouped by.
#[derive(Clone, Copy)]
enum Grouping {
    Reader,
    Principal,
    Group,
}

/// The key of a row: groups, principal, client id and topic.
type RowKey = [String; 4];

/// The cross-zone traffic of one row with one cause.
struct CrossZoneRow {
    key: RowKey,
    /// The sum over the row's clients. It has the largest of their batch sizes, and the names of one of them.
    sum: ClientCost,
}

/// The label of the row for clients without a group, with `--by-group`.
const NO_GROUP: &str = "clients without a group";

/// The default `client.id` of a Java consumer is this prefix, its group, and a number or its `group.instance.id`.
const JAVA_PREFIX: &str = "consumer-";

/// Maps client ids to consumer groups. Metrics have no group label, and coordinators forget members that leave.
#[derive(Default)]
struct Groups {
    /// All groups, including empty ones.
    names: BTreeSet<String>,
    /// The groups of each client id. Ids are sanitized like metric labels.
    by_client_id: BTreeMap<String, BTreeSet<String>>,
}

impl Groups {
    fn describe(connection: &ConnectionArgs) -> Result<Self, CliError> {
        let mut found = Self::default();
        for_each_broker(connection, |client, _, listed| {
            for group in client.describe_groups(&listed)? {
                // A group may have expired since it was listed.
                if group.error != ErrorCode::GroupIdNotFound {
                    check(group.error.code(), &format!("group {}", group.group_id), None)?;
                }
                for member in &group.members {
                    let name = label_value(Some(member.client_id.as_bytes())).into_owned();
                    found.by_client_id.entry(name).or_default().insert(group.group_id.clone());
                }
                found.names.insert(group.group_id);
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the key of the row that a principal, a client id and a topic belong to.
    fn row_key(&self, grouping: Grouping, [principal, client, topic]: [&str; 3]) -> RowKey {
        let group = self.group_of(client);
        let key = match grouping {
            Grouping::Reader => [&group, principal, client, topic],
            Grouping::Principal => ["", principal, "", ""],
            Grouping::Group => [&group, "", "", ""],
        };
        key.map(str::to_owned)
    }

    /// Returns the group of a client, or an empty string if it is unknown. A client id that several groups use is
    /// attributed to all of them jointly.
    fn group_of(&self, client: &str) -> String {
        if let Some(groups) = self.by_client_id.get(client) {
            return groups.iter().cloned().collect::<Vec<_>>().join(", ");
        }
        let Some(rest) = client.strip_prefix(JAVA_PREFIX) else { return String::new() };
        let is_named = |group: &&String| rest.strip_prefix(group.as_str()).is_some_and(|rest| rest.starts_with('-'));
        // `consumer-a-b-1` belongs to `a-b` if that group exists, and not to `a`.
        self.names.iter().filter(is_named).max_by_key(|group| group.len()).cloned().unwrap_or_default()
    }
}

pub(super) fn run(args: &ClientsArgs) -> Result<(), CliError> {
    let readings = args.source.read(&[METRIC_PREFIXES, CLIENT_METRIC_PREFIXES, TOPIC_METRIC_PREFIXES].concat())?;
    let bill = Bill::new(&readings.usages());
    let clients = bill.clients();
    let owners = Attribution::new(&bill).owners();
    let connection = &args.source.connection;
    let mut reads = TieredReads::default();
    for broker in &readings.brokers {
        reads.add_broker(&broker.name, &broker.usage, samples(&broker.page));
    }
    let grouping = match args {
        ClientsArgs { by_principal: true, .. } => Grouping::Principal,
        ClientsArgs { by_group: true, .. } => Grouping::Group,
        _ => Grouping::Reader,
    };
    let mut notes = Vec::from_iter(reads.gap());
    let has_rows = !reads.readers.is_empty() || !clients.is_empty();
    let needs_groups = has_rows && !args.by_principal;
    let groups = match needs_groups.then(|| Groups::describe(connection)).transpose() {
        Err(error) if !args.by_group => {
            notes.push(format!("The groups of the clients are unknown: {error}"));
            Groups::default()
        }
        groups => groups?.unwrap_or_default(),
    };
    let rows = rows_by_cost(&reads, &groups, grouping);
    let cross_zone = cross_zone_rows(&clients, &groups, grouping);
    let owners = owner_rows(&owners, &groups, grouping);
    let mut total = ReadUsage::default();
    rows.iter().for_each(|(_, sums)| total.accumulate(sums));
    let is_measured = reads.attributing_brokers > 0;
    let has_gap = !reads.unattributed_brokers.is_empty();
    let mut value = json!({
        "owners": owners.iter().map(owner_json).collect::<Value>(),
        "total": bill.charges_beyond(Charges::default()),
        "cross_zone": cross_zone.iter().map(cross_zone_json).collect::<Value>(),
        "readers": rows.iter().map(to_json).collect::<Value>(),
        "total_dollars": is_measured.then_some(total.dollars),
        "unattributed_brokers": reads.unattributed_brokers,
        "unattributed_dollars": reads.unattributed_dollars,
        "notes": notes,
    });
    readings.describe_in(&mut value);
    if has_gap {
        value["partial"] = true.into();
    }
    print(connection.output.format(), &value, || {
        let is_partial = has_gap || readings.is_partial();
        let table = if !is_measured {
            String::new()
        } else if rows.is_empty() && !is_partial {
            "No client has read from tiered storage since the brokers started.\n".to_owned()
        } else {
            to_text(&rows, if is_partial { "total (partial)" } else { "total" }, &total)
        };
        let notes: String = notes.iter().map(|note| printable(note) + "\n").collect();
        let owners = owner_text(&bill, &owners, grouping);
        format!("{}{owners}\n{}\n{table}{notes}", readings.warning(), cross_zone_text(&cross_zone))
    })?;
    readings.outcome()?;
    if has_gap { Err(partial("cost attribution is not enabled on every broker".to_owned())) } else { Ok(()) }
}

fn owner_rows(owners: &[OwnerCost], groups: &Groups, grouping: Grouping) -> Vec<(RowKey, Charges)> {
    let mut sums = BTreeMap::<RowKey, Charges>::new();
    for owner in owners {
        let mut key = groups.row_key(grouping, owners::names(owner));
        // A producer can have the client ID of a group's members.
        if (owner.charges.replication + owner.charges.wal).so_far > 0.0 {
            key[0].clear();
        }
        let sum = sums.entry(key).or_default();
        *sum = *sum + owner.charges;
    }
    let mut rows = Vec::from_iter(sums);
    rows.sort_by(|(_, one), (_, other)| other.total.per_month.total_cmp(&one.total.per_month));
    rows
}

/// Formats the owners, with only the columns that `grouping` fills.
fn owner_text(bill: &Bill, rows: &[(RowKey, Charges)], grouping: Grouping) -> String {
    let (title, column, unnamed) = match grouping {
        Grouping::Group => ("group", 0, NO_GROUP),
        Grouping::Principal => ("principal", 1, "(no client)"),
        Grouping::Reader => {
            let rows = rows.iter().map(|(key, charges)| (key.each_ref().map(String::as_str), *charges));
            return owners::table(bill, ["group", "principal", "client", "topic"], rows.collect(), None);
        }
    };
    let rows =
        rows.iter().map(|(key, charges)| ([if key[column].is_empty() { unnamed } else { &key[column] }], *charges));
    owners::table(bill, [title], rows.collect(), None)
}

fn owner_json((key, charges): &(RowKey, Charges)) -> Value {
    let mut value = json!(charges);
    for (field, name) in ["groups", "principal", "client_id", "topic"].into_iter().zip(key) {
        value[field] = json!(name);
    }
    value
}

fn cross_zone_rows(clients: &[ClientCost], groups: &Groups, grouping: Grouping) -> Vec<CrossZoneRow> {
    let mut sums = BTreeMap::<(RowKey, ClientCause), ClientCost>::new();
    for client in clients {
        let key = groups.row_key(grouping, [&client.principal, &client.client_id, &client.topic]);
        sums.entry((key, client.cause)).and_modify(|sum| sum.accumulate(client)).or_insert_with(|| client.clone());
    }
    let rows = sums.into_iter().map(|((key, _), sum)| CrossZoneRow { key, sum });
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|one, other| other.sum.dollars.per_month.total_cmp(&one.sum.dollars.per_month));
    rows
}

fn cross_zone_json(row: &CrossZoneRow) -> Value {
    let [group, principal, client, topic] = &row.key;
    json!({
        "groups": group,
        "principal": principal,
        "client_id": client,
        "topic": topic,
        "cause": row.sum.cause,
        "bytes": row.sum.bytes,
        "dollars": row.sum.dollars,
        "bucket_saving": row.sum.bucket_saving,
        "batch_size": row.sum.batch_size,
        "is_active": row.sum.is_active,
    })
}

fn cross_zone_text(rows: &[CrossZoneRow]) -> String {
    if rows.is_empty() {
        return "No client is known to have caused cross-zone traffic since the brokers started.\n".to_owned();
    }
    let rows = rows.iter().map(|CrossZoneRow { key, sum }| {
        let [so_far, per_month] = [sum.dollars.so_far, sum.dollars.per_month].map(format::dollars);
        let details = [format!("{:.3}", sum.bytes.so_far / GIB), so_far, per_month, sum.description()];
        [name_cells(key), details].concat()
    });
    table_with_numbers(&["group", "principal", "client", "topic", "GiB", "so far", "per month", "cause"], 4..7, rows)
}

fn name_cells(key: &RowKey) -> [String; 4] {
    let names = match key.each_ref().map(String::as_str) {
        ["", "", "", ""] => [NO_GROUP, "", "", ""],
        names => names,
    };
    names.map(|name| if name.is_empty() { "–".to_owned() } else { name.escape_debug().to_string() })
}

fn rows_by_cost(reads: &TieredReads, groups: &Groups, grouping: Grouping) -> Vec<(RowKey, ReadUsage)> {
    let mut rows = reads.sum_by(|names| groups.row_key(grouping, names));
    rows.sort_by(|(_, one), (_, other)| other.dollars.total_cmp(&one.dollars));
    rows
}

fn to_json(([group, principal, client, topic], sums): &(RowKey, ReadUsage)) -> Value {
    json!({
        "groups": group,
        "principal": principal,
        "client_id": client,
        "topic": topic,
        "requests": sums.requests,
        "errors": sums.errors,
        "bytes": sums.bytes,
        "dollars": sums.dollars,
    })
}

fn to_text(rows: &[(RowKey, ReadUsage)], total_label: &str, total: &ReadUsage) -> String {
    let cells = |key: &RowKey, sums: &ReadUsage| {
        let numbers = [(sums.requests, 0), (sums.errors, 0), (sums.bytes / GIB, 3), (sums.dollars, 6)];
        [name_cells(key), numbers.map(|(number, decimals): (f64, usize)| format!("{number:.decimals$}"))].concat()
    };
    let total = cells(&[total_label, "", "", ""].map(str::to_owned), total);
    let header = ["group", "principal", "client", "topic", "tiered reads", "errors", "GiB", "dollars"];
    table_with_numbers(&header, 4..8, rows.iter().map(|(key, sums)| cells(key, sums)).chain([total]))
}

#[cfg(test)]
mod tests {
    use sakia_admin::bill::Amount;

    use super::*;

    #[test]
    fn row_has_the_saving_of_its_clients_and_their_largest_batch_size() {
        let amount = Amount { so_far: 1.0, per_month: 20.0 };
        let clients = [(1e6, false), (262_144.0, true)].map(|(size, is_active)| ClientCost {
            principal: "User:a".to_owned(),
            client_id: size.to_string(),
            topic: "orders".to_owned(),
            cause: ClientCause::Direct,
            bytes: amount,
            dollars: amount,
            bucket_saving: Some(amount),
            batch_size: Some(size),
            is_active,
        });
        let rows = cross_zone_rows(&clients, &Groups::default(), Grouping::Principal);
        assert_eq!(cross_zone_json(&rows[0])["batch_size"], 1e6);
        let text = cross_zone_text(&rows);
        assert!(text.contains("batch.size=1000000 saves up to $40.00"), "{text}");
    }

    #[test]
    fn each_dollar_appears_in_exactly_one_row() {
        let reader = |client: &str, topic: &str, dollars: f64| {
            (["User:a", client, topic].map(str::to_owned), ReadUsage { dollars, ..ReadUsage::default() })
        };
        let read = BTreeMap::from([reader("a", "x", 1.0), reader("a", "y", 4.0), reader("b", "x", 2.0)]);
        let by_client_id = BTreeMap::from([("a".to_owned(), ["one", "two"].map(str::to_owned).into())]);
        let groups = Groups { by_client_id, ..Groups::default() };
        let rows = |grouping| {
            let rows =
                rows_by_cost(&TieredReads { readers: read.clone(), ..TieredReads::default() }, &groups, grouping);
            rows.iter().map(|(name, sums)| format!("{} {}", name.join("|"), sums.dollars)).collect::<Vec<_>>()
        };
        assert_eq!(rows(Grouping::Reader), ["one, two|User:a|a|y 4", "|User:a|b|x 2", "one, two|User:a|a|x 1"]);
        assert_eq!(rows(Grouping::Group), ["one, two||| 5", "||| 2"]);
        assert_eq!(rows(Grouping::Principal), ["|User:a|| 7"]);
    }

    #[test]
    fn departed_client_is_attributed_by_its_id_or_to_no_group() {
        let groups = Groups {
            names: ["a", "a-b", "c"].map(str::to_owned).into(),
            by_client_id: BTreeMap::from([("consumer-a-1".to_owned(), ["c".to_owned()].into())]),
        };
        let named = ["consumer-a-1", "consumer-a-2", "consumer-a-b-1", "consumer-gone-1", "consumer-a", "a-1"];
        assert_eq!(named.map(|client| groups.group_of(client)), ["c", "a", "a-b", "", "", ""]);
        let one = ReadUsage { dollars: 1.0, ..ReadUsage::default() };
        let read = named.map(|client| (["User:a", client, "x"].map(str::to_owned), one)).into();
        let rows = rows_by_cost(&TieredReads { readers: read, ..TieredReads::default() }, &groups, Grouping::Group);
        let text = to_text(&rows, "total", &one);
        assert!(
            text.lines().nth(1).is_some_and(|line| line.starts_with(NO_GROUP) && line.ends_with("3.000000")),
            "{text}"
        );
    }
}
