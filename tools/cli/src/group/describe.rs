//! `sakia group describe`: shows the members of a group, and how far it is behind and why.

use sakia_admin::format;
use sakia_admin::lag::{ACTIVITY_METRICS, Activity, GroupReport, Lag, PartitionLag, TopicLag};
use sakia_client::metrics::{MissingReason, collect};
use sakia_client::{BrokerAddress, Client, GroupDescription};
use serde_json::{Value, json};

use super::lag::Leaders;
use super::progress::Progress;
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, printable, row, table, table_with_numbers};

pub(super) fn run(id: &str, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut bootstrap = connection.connect()?;
    let address = bootstrap.find_coordinator(id)?;
    let mut coordinator = bootstrap.connect_to(&address)?;
    let missing = || CliError::failed(format!("group {id} does not exist; `sakia group list` shows the groups"));
    let group = &coordinator.describe_group(id)?.ok_or_else(missing)?;
    let progress = Progress::read(&mut coordinator, id, group.group_type)?;
    let mut leaders = Leaders::find(connection.bootstrap()?, [(&progress, Some(group))].into_iter())?;
    let offsets = leaders.offsets_of(&progress, Some(group));
    let (lags, activity) = std::thread::scope(|scope| {
        let activity = scope.spawn(|| read_activity(id, &mut coordinator));
        let mut lags = leaders.log_bounds();
        leaders.add_ages(&offsets, &mut lags);
        (lags, crate::cluster::survey::join(activity))
    });
    let view = View { group, address, report: GroupReport::new(&group.members, &offsets, &lags, &activity), activity };
    print(connection.output.format(), &view.to_json(), || view.to_text())
}

/// What the brokers do not report stays unknown, for example to a user without Describe on the cluster.
fn read_activity(id: &str, client: &mut Client) -> Activity {
    let Ok(metrics) = collect(client, Some(ACTIVITY_METRICS)) else { return Activity::default() };
    let is_partial = metrics.missing.iter().any(|broker| !matches!(broker.reason, MissingReason::Fenced));
    Activity::new(id, metrics.brokers.iter().map(|broker| broker.page.as_str()), is_partial)
}

struct View<'a> {
    group: &'a GroupDescription,
    /// The address of the coordinator.
    address: BrokerAddress,
    report: GroupReport<'a>,
    activity: Activity,
}

impl View<'_> {
    fn to_json(&self) -> Value {
        let Self { group, report, .. } = self;
        let members = group.members.iter().map(|member| {
            json!({
                "member": member.member_id,
                "instance": member.instance_id,
                "client": member.client_id,
                "host": member.client_host,
                "throttled_ratio": self.activity.throttled_ratio(member),
            })
        });
        json!({
            "group": group.group_id,
            "type": group.group_type,
            "state": group.state,
            "protocol_type": group.protocol_type,
            "protocol": group.assignor,
            "coordinator": self.address.to_string(),
            "members": members.collect::<Value>(),
            "topics": report.topics.iter().map(topic_json).collect::<Value>(),
            "partitions": report.partitions.iter().map(partition_json).collect::<Value>(),
            "total_lag": report.total.exact(),
            "min_lag": report.total.min(),
            "max_lag": report.total.max(),
        })
    }

    fn to_text(&self) -> String {
        let group = self.group;
        let rows = group.members.iter().map(|member| {
            let instance = or_none(member.instance_id.as_deref());
            let throttled = or_none(self.activity.throttled_ratio(member).map(format::percent));
            row([&member.member_id, &instance, &member.client_id, &member.client_host, &throttled])
        });
        let members = if group.members.is_empty() {
            "the group has no members\n".to_owned()
        } else {
            table(&["member", "instance", "client", "host", "throttled"], rows)
        };
        format!(
            "group {}: {}, type {}, assignor {}, coordinator {}\n{members}\n{}",
            printable(&group.group_id),
            group.state,
            group.group_type,
            printable(if group.assignor.is_empty() { "none" } else { &group.assignor }),
            self.address,
            lag_text(&self.report)
        )
    }
}

/// Returns the age in seconds, and whether it is only a lower bound.
fn age_json(lag: Lag) -> (Option<f64>, bool) {
    let millis = lag.age_text().and(lag.millis.value);
    (millis.map(|millis| millis as f64 / 1e3), millis.is_some() && lag.millis.is_partial)
}

fn topic_json(topic: &TopicLag<'_>) -> Value {
    let (age_seconds, is_age_lower_bound) = age_json(topic.lag);
    json!({
        "topic": topic.topic,
        "lag": topic.lag.exact(),
        "min_lag": topic.lag.min(),
        "max_lag": topic.lag.max(),
        "age_seconds": age_seconds,
        "is_age_lower_bound": is_age_lower_bound,
        "produced_per_second": topic.produce_rate,
        "consumed_per_second": topic.consume_rate,
        "trend": topic.trend,
        "catch_up_seconds": topic.catch_up_seconds,
        "throttled_ratio": topic.throttled_ratio,
    })
}

fn partition_json(partition: &PartitionLag<'_>) -> Value {
    let members: Vec<&str> = partition.members.iter().map(|member| member.member_id.as_str()).collect();
    let (age_seconds, is_age_lower_bound) = age_json(partition.lag);
    json!({
        "topic": partition.topic,
        "partition": partition.index,
        "current_offset": partition.committed,
        "log_end_offset": partition.log.map(|log| log.end),
        "lag": partition.lag.exact(),
        "age_seconds": age_seconds,
        "is_age_lower_bound": is_age_lower_bound,
        "member": members.first(),
        "members": members,
    })
}

fn lag_text(report: &GroupReport<'_>) -> String {
    if report.topics.is_empty() {
        return "the group has no committed offsets and no assignment\n".to_owned();
    }
    let partitions = report.partitions.iter().map(|it| {
        let members = match &it.members[..] {
            [] => or_none(None::<&str>),
            [only] => only.member_id.clone(),
            [first, others @ ..] => format!("{} and {} more", first.member_id, others.len()),
        };
        let [current, end] = [it.committed, it.log.map(|log| log.end)].map(or_none);
        let [lag, age] = [it.lag.to_text(), it.lag.age_text()].map(or_none);
        row([&it.topic, &it.index, &current, &end, &lag, &age, &members])
    });
    let topics = report.topics.iter().map(|it| {
        let [lag, age] = [it.lag.to_text(), it.lag.age_text()].map(or_none);
        let [produced, consumed] = [it.produce_rate, it.consume_rate].map(|rate| or_none(rate.map(format::rate)));
        row([&it.topic, &lag, &age, &produced, &consumed, &it.explanation()])
    });
    let note = if report.total.uncommitted.value > Some(0) {
        ", because partitions without a valid committed offset have records"
    } else {
        ""
    };
    format!(
        "{}\n{}total lag: {}{note}\n",
        table(&["topic", "partition", "current offset", "log end offset", "lag", "age", "member"], partitions),
        table_with_numbers(&["topic", "lag", "age", "produced", "consumed", "trend"], 1..5, topics),
        report.total.to_text().unwrap_or_else(|| "unknown".to_owned())
    )
}
