//! `sakia cost clients`: attributes tiered storage reads and their cost to clients (KIP-1267).
//!
//! The command sums the brokers' metrics by principal, client id and topic, looks up each client's consumer groups, and sorts the
//! rows by cost. Figures count from the start of each broker. Every dollar appears in exactly one row, so the rows add
//! up to the total. A broker evicts the series of clients at its limit, but keeps the totals of each principal, from
//! which the command restores one `__other__` row per principal.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use sakia_client::metrics::samples;
use sakia_metrics::{OTHER, label_value};
use sakia_remote::cost::GIB;
use serde_json::{Value, json};

use super::{metrics_urls, read_metrics};
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::group::for_each_broker;
use crate::output::{print, row, table};

const REQUESTS: &str = "kafka_server_remote_fetch_requests_total";

/// Arguments of `sakia cost clients`.
#[derive(Args)]
pub(crate) struct ClientsArgs {
    /// Metrics URL of a broker; repeat for each broker [default: ask the brokers]
    #[arg(long, value_name = "URL")]
    metrics: Vec<String>,
    /// Show one row per principal, which a client cannot forge
    #[arg(long, conflicts_with = "by_group")]
    by_principal: bool,
    /// Show one row per consumer group instead of per client and topic. A client that has left its group is attributed
    /// to it only if the client id contains the group, as Java's default ids do (consumer-GROUP-1)
    #[arg(long)]
    by_group: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The tiered storage usage of one row.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
struct Usage {
    requests: f64,
    errors: f64,
    bytes: f64,
    dollars: f64,
}

impl Usage {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.bytes += other.bytes;
        self.dollars += other.dollars;
    }

    /// Returns the field that a metric family contributes to, if any.
    fn field_for(&mut self, family: &str) -> Option<&mut f64> {
        match family {
            REQUESTS => Some(&mut self.requests),
            "kafka_server_remote_fetch_errors_total" => Some(&mut self.errors),
            "kafka_server_remote_fetch_bytes_total" => Some(&mut self.bytes),
            "kafka_server_remote_fetch_cost_usd_total" => Some(&mut self.dollars),
            _ => None,
        }
    }

    /// Like [`Self::field_for`], for the families that hold the totals of a principal.
    fn total_field_for(&mut self, family: &str) -> Option<&mut f64> {
        match family {
            "sakia_principal_tiered_requests_total" => Some(&mut self.requests),
            "sakia_principal_tiered_bytes_total" => Some(&mut self.bytes),
            "sakia_principal_tiered_cost_usd_total" => Some(&mut self.dollars),
            _ => None,
        }
    }

    /// Removes `part` from this usage. The result is not negative, although the page is not an atomic snapshot.
    fn subtract(&mut self, part: &Self) {
        self.requests = (self.requests - part.requests).max(0.0);
        self.bytes = (self.bytes - part.bytes).max(0.0);
        self.dollars = (self.dollars - part.dollars).max(0.0);
    }
}

/// A principal, a client id and a topic.
type Reader = [String; 3];

/// What one row of the report stands for.
#[derive(Clone, Copy)]
enum Grouping {
    Reader,
    Principal,
    Group,
}

/// The key of a row: groups, principal, client id and topic.
type RowKey = [String; 4];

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
            for group_id in listed.into_iter().map(|group| group.group_id) {
                for member in client.describe_group(&group_id)?.into_iter().flat_map(|group| group.members) {
                    let name = label_value(Some(member.client_id.as_bytes())).into_owned();
                    found.by_client_id.entry(name).or_default().insert(group_id.clone());
                }
                found.names.insert(group_id);
            }
            Ok(())
        })?;
        Ok(found)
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

pub(crate) fn run(args: &ClientsArgs) -> Result<(), CliError> {
    let mut read = BTreeMap::new();
    let urls = metrics_urls(&args.metrics, &args.connection)?;
    let connector = args.connection.metrics_connector(&args.metrics)?;
    for url in &urls {
        let page = read_metrics(&connector, url)?;
        if !page.contains(REQUESTS) {
            let reason = "has no per-client metrics: set remote.log.metrics.cost.attribution.enabled=true";
            return Err(CliError::invalid(format!("{url} {reason}")));
        }
        add(&mut read, &page);
    }
    let grouping = match args {
        ClientsArgs { by_principal: true, .. } => Grouping::Principal,
        ClientsArgs { by_group: true, .. } => Grouping::Group,
        _ => Grouping::Reader,
    };
    let rows = rows_by_cost(read, &Groups::describe(&args.connection)?, grouping);
    let mut total = Usage::default();
    rows.iter().for_each(|(_, sums)| total.add(sums));
    let brokers = args.connection.connect()?.metadata(None)?.brokers.len();
    let left_out = brokers.saturating_sub(urls.len());
    let readers: Vec<Value> = rows.iter().map(to_json).collect();
    let value = json!({ "readers": readers, "total_dollars": total.dollars, "brokers_left_out": left_out });
    let warning = format!("{left_out} of {brokers} brokers are not included: pass the URL of each with --metrics\n");
    print(args.connection.output.format(), &value, || to_text(&rows, &total) + if left_out > 0 { &warning } else { "" })
}

/// Adds the usage on one broker's metrics page.
fn add(read: &mut BTreeMap<Reader, Usage>, page: &str) {
    let (mut readers, mut evicted) = (BTreeMap::<Reader, Usage>::new(), BTreeMap::<String, Usage>::new());
    for sample in samples(page) {
        let mut one = Usage::default();
        if let Some(count) = one.field_for(sample.family) {
            *count = sample.value;
            let reader = ["principal", "client_id", "topic"].map(|label| sample.label(label).to_owned());
            readers.entry(reader).or_default().add(&one);
        } else if let Some(count) = one.total_field_for(sample.family) {
            *count = sample.value;
            evicted.entry(sample.label("principal").to_owned()).or_default().add(&one);
        }
    }
    let other = |principal: &str| [principal, OTHER, OTHER].map(str::to_owned);
    let mut overflow = readers.remove(&other(OTHER)).unwrap_or_default();
    for ([principal, ..], usage) in &readers {
        evicted.entry(principal.clone()).or_default().subtract(usage);
    }
    evicted.retain(|principal, usage| principal != OTHER && usage.requests > 0.0);
    evicted.values().for_each(|usage| overflow.subtract(usage));
    let overflow = (overflow.requests + overflow.errors > 0.0).then(|| (other(OTHER), overflow));
    let evicted = evicted.into_iter().map(|(principal, usage)| (other(&principal), usage));
    for (reader, usage) in readers.into_iter().chain(evicted).chain(overflow) {
        read.entry(reader).or_default().add(&usage);
    }
}

fn rows_by_cost(read: BTreeMap<Reader, Usage>, groups: &Groups, grouping: Grouping) -> Vec<(RowKey, Usage)> {
    let mut rows: BTreeMap<RowKey, Usage> = BTreeMap::new();
    for ([principal, client, topic], sums) in read {
        let group = groups.group_of(&client);
        let name = match grouping {
            Grouping::Reader => [group, principal, client, topic],
            Grouping::Principal => [String::new(), principal, String::new(), String::new()],
            Grouping::Group => [group, String::new(), String::new(), String::new()],
        };
        rows.entry(name).or_default().add(&sums);
    }
    let mut rows: Vec<_> = rows.into_iter().collect();
    rows.sort_by(|(_, one), (_, other)| other.dollars.total_cmp(&one.dollars));
    rows
}

fn to_json(([group, principal, client, topic], sums): &(RowKey, Usage)) -> Value {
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

fn to_text(rows: &[(RowKey, Usage)], total: &Usage) -> String {
    let titles = ["requests", "errors", "GiB", "dollars"].map(|title| format!("{title:>12}"));
    let cells = |[group, principal, client, topic]: [&str; 4], sums: &Usage| {
        let display = |text: &str| if text.is_empty() { "–".to_owned() } else { text.escape_debug().to_string() };
        let (requests, errors) = (format!("{:>12.0}", sums.requests), format!("{:>12.0}", sums.errors));
        let (gib, dollars) = (format!("{:>12.3}", sums.bytes / GIB), format!("{:>12.6}", sums.dollars));
        row([
            &display(group),
            &display(principal),
            &display(client),
            &display(topic),
            &requests,
            &errors,
            &gib,
            &dollars,
        ])
    };
    let mut lines =
        vec![row([&"group", &"principal", &"client", &"topic", &titles[0], &titles[1], &titles[2], &titles[3]])];
    lines.extend(rows.iter().map(|(name, sums)| match name.each_ref().map(String::as_str) {
        ["", "", "", ""] => cells([NO_GROUP, "", "", ""], sums),
        name => cells(name, sums),
    }));
    lines.push(cells(["total", "", "", ""], total));
    table(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_dollar_appears_in_exactly_one_row() {
        let page = "kafka_server_remote_fetch_requests_total{client_id=\"a\",topic=\"x\"} 3\n\
            kafka_server_remote_fetch_cost_usd_total{client_id=\"a\",topic=\"x\"} 0.5\n\
            kafka_server_remote_fetch_cost_usd_total{client_id=\"a\",topic=\"y\"} 2\n\
            kafka_server_remote_fetch_errors_total{client_id=\"b\",topic=\"x\",error_type=\"timeout\"} 1\n\
            kafka_server_remote_fetch_errors_total{client_id=\"b\",topic=\"x\",error_type=\"throttled\"} 1\n\
            kafka_server_remote_fetch_cost_usd_total{client_id=\"b\",topic=\"x\"} 1\n\
            other_total{client_id=\"a\",topic=\"x\"} 7\n";
        let mut read = BTreeMap::new();
        add(&mut read, page);
        add(&mut read, page);
        let by_client_id = BTreeMap::from([("a".to_owned(), ["one", "two"].map(str::to_owned).into())]);
        let groups = Groups { by_client_id, ..Groups::default() };
        let name = |[group, client, topic]: [&str; 3]| [group, "", client, topic].map(str::to_owned);
        let rows = rows_by_cost(read.clone(), &groups, Grouping::Reader);
        let dollars: Vec<_> = rows.iter().map(|(name, sums)| (name.clone(), sums.dollars)).collect();
        let expected = [(["one, two", "a", "y"], 4.0), (["", "b", "x"], 2.0), (["one, two", "a", "x"], 1.0)];
        assert_eq!(dollars, expected.map(|(names, dollars)| (name(names), dollars)));
        assert_eq!((rows[1].1.errors, rows[2].1.requests), (4.0, 6.0));
        let grouped = rows_by_cost(read, &groups, Grouping::Group);
        assert_eq!(
            grouped.iter().map(|(name, sums)| (name[0].as_str(), sums.dollars)).collect::<Vec<_>>(),
            [("one, two", 5.0), ("", 2.0)]
        );
    }

    #[test]
    fn evicted_series_are_charged_to_their_principal() {
        let page = r#"
kafka_server_remote_fetch_requests_total{principal="User:a",client_id="c",topic="x"} 3
kafka_server_remote_fetch_requests_total{principal="User:m",client_id="c",topic="x"} 1
kafka_server_remote_fetch_requests_total{principal="__other__",client_id="__other__",topic="__other__"} 9
sakia_principal_tiered_requests_total{principal="User:a"} 3
sakia_principal_tiered_requests_total{principal="User:m"} 10
"#;
        let mut read = BTreeMap::new();
        add(&mut read, page);
        assert_eq!(read[&["User:m", OTHER, OTHER].map(str::to_owned)].requests, 9.0);
        let rows = rows_by_cost(read, &Groups::default(), Grouping::Principal);
        let requests: Vec<_> = rows.iter().map(|(name, sums)| (name[1].as_str(), sums.requests)).collect();
        assert_eq!(requests, [("User:a", 3.0), ("User:m", 10.0)]);
    }

    #[test]
    fn departed_client_is_attributed_by_its_id_or_to_no_group() {
        let groups = Groups {
            names: ["a", "a-b", "c"].map(str::to_owned).into(),
            by_client_id: BTreeMap::from([("consumer-a-1".to_owned(), ["c".to_owned()].into())]),
        };
        let named = ["consumer-a-1", "consumer-a-2", "consumer-a-b-1", "consumer-gone-1", "consumer-a", "a-1"];
        assert_eq!(named.map(|client| groups.group_of(client)), ["c", "a", "a-b", "", "", ""]);
        let one = Usage { dollars: 1.0, ..Usage::default() };
        let read = named.map(|client| (["User:a", client, "x"].map(str::to_owned), one)).into();
        let rows = rows_by_cost(read, &groups, Grouping::Group);
        let text = to_text(&rows, &one);
        assert!(
            text.lines().nth(1).is_some_and(|line| line.starts_with(NO_GROUP) && line.ends_with("3.000000")),
            "{text}"
        );
    }
}
