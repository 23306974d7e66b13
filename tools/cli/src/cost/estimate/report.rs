//! Presents a [`Prediction`] as JSON, text and HTML. All three have the same verdict, settings and assumptions.

use std::collections::{BTreeMap, BTreeSet};

use sakia_admin::format::{self, byte_rate, dollars, quantity};
use sakia_bench::report::fill_template;
use sakia_remote::cost::{MEDIUM_BATCH_BYTES, Prices};
use serde::Serialize;
use serde_json::json;

use super::AssumedArgs;
use super::prediction::{ASSUMED_RECORD_BYTES, Prediction, ThrottledProducer, TopicEstimate};
use super::sample::ClusterSample;
use crate::error::CliError;
use crate::output::{or_none, printable, row, table_with_numbers};

/// A smaller saving, as a share of today's bill, is within the error of the estimate.
const SAVING_MIN: f64 = 0.1;

/// The most topics in the table of the text output. JSON and HTML list all of them.
const TOPIC_ROWS_MAX: usize = 20;

const COLUMNS: [&str; 8] = ["topic", "produced", "batch", "keys", "groups", "Apache Kafka", "Sakia", "Sakia, tuned"];

#[derive(Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Pays,
    PaysIfTuned,
    DoesNotPay,
    NoTraffic,
}

/// The JSON of the command. Amounts are in dollars per month.
#[derive(Serialize)]
pub(super) struct EstimateReport {
    pub verdict: Verdict,
    summary: String,
    seconds: f64,
    brokers: usize,
    zones: u32,
    pub total: Total,
    /// How much longer a write with `acks=all` takes through the bucket, or `None` if no partition would use it.
    pub added_latency_ms: Option<f64>,
    pub topics: Vec<TopicEstimate>,
    pub throttled_producers: Vec<ThrottledProducer>,
    /// What to change to reach [`Total::sakia_tuned`].
    pub settings: Vec<String>,
    pub assumptions: Vec<String>,
    warnings: Vec<String>,
}

/// The sums of the same fields of [`TopicEstimate`].
#[derive(Serialize, Debug)]
pub(super) struct Total {
    pub bytes_per_second: f64,
    pub cross_zone_bytes_per_second: f64,
    pub kafka: f64,
    pub sakia: f64,
    pub sakia_tuned: f64,
}

impl EstimateReport {
    pub fn new(sample: &ClusterSample, assumed: &AssumedArgs, prediction: Prediction, prices: &Prices) -> Self {
        // `Iterator::sum` would return -0.0 if there are no topics, and JSON would show the sign.
        let sum = |of: fn(&TopicEstimate) -> f64| prediction.topics.iter().map(of).fold(0.0, |sum, next| sum + next);
        let total = Total {
            bytes_per_second: sum(|topic| topic.bytes_per_second),
            cross_zone_bytes_per_second: sum(|topic| topic.cross_zone_bytes_per_second),
            kafka: sum(|topic| topic.kafka),
            sakia: sum(|topic| topic.sakia),
            sakia_tuned: sum(|topic| topic.sakia_tuned),
        };
        let (verdict, mut summary) = judge(&total);
        if let Some(latency) = prediction.added_latency {
            let latency = format::duration(latency);
            summary += &format!(" The bucket would add at least {latency} to a write with acks=all.");
        }
        if !sample.warnings.is_empty() || prediction.topics.iter().any(|topic| topic.batch_bytes.is_none()) {
            summary += " Part of the cluster could not be observed, so read the warnings and assumptions first.";
        }
        Self {
            verdict,
            summary,
            seconds: sample.seconds,
            brokers: sample.racks.len(),
            zones: prediction.zones,
            total,
            added_latency_ms: prediction.added_latency.map(|latency| latency.as_secs_f64() * 1000.0),
            settings: settings(&prediction),
            assumptions: assumptions(&prediction, assumed, prices),
            warnings: sample.warnings.clone(),
            topics: prediction.topics,
            throttled_producers: prediction.throttled_producers,
        }
    }

    pub fn to_text(&self) -> String {
        let mut sections = vec![format::wrap("", &self.summary)];
        if !self.topics.is_empty() {
            let mut table = table_with_numbers(&COLUMNS, 1..COLUMNS.len(), self.rows(TOPIC_ROWS_MAX));
            if self.topics.len() > TOPIC_ROWS_MAX {
                table += &format!("The total has all {} topics. --json and --html list them.\n", self.topics.len());
            }
            sections.push(table);
        }
        for (title, lines) in self.lists() {
            let bullets: String = lines.iter().map(|line| format::wrap("  - ", &printable(line))).collect();
            sections.push(format!("{title}:\n{bullets}"));
        }
        sections.push(format!("Observed {}.\n", self.scope()));
        sections.join("\n")
    }

    pub fn to_html(&self) -> Result<String, CliError> {
        let variables = json!({
            "title": "Cost estimate",
            "subtitle": self.scope(),
            "summary": self.summary,
            "columns": COLUMNS,
            "rows": self.rows(usize::MAX),
            "lists": self.lists().collect::<Vec<_>>(),
        });
        fill_template(include_str!("page.html"), variables).map_err(CliError::failed)
    }

    fn scope(&self) -> String {
        let seconds = format::duration_seconds(self.seconds.round());
        format!("{} in {} for {seconds}", quantity(self.brokers, "broker"), quantity(self.zones, "zone"))
    }

    /// Returns the cells of the first `topics` topics, and of the total.
    fn rows(&self, topics: usize) -> Vec<Vec<String>> {
        let of_topic = |topic: &TopicEstimate| {
            row([
                &topic.topic,
                &byte_rate(topic.bytes_per_second),
                &or_none(topic.batch_bytes.map(format::bytes)),
                &or_none(topic.batch_bytes.map(|_| if topic.has_keys { "yes" } else { "no" })),
                &topic.consumer_groups,
                &dollars(topic.kafka),
                &dollars(topic.sakia),
                &dollars(topic.sakia_tuned),
            ])
        };
        let Total { bytes_per_second, kafka, sakia, sakia_tuned, .. } = self.total;
        let [kafka, sakia, tuned] = [kafka, sakia, sakia_tuned].map(dollars);
        let total = row([&"total per month", &byte_rate(bytes_per_second), &"", &"", &"", &kafka, &sakia, &tuned]);
        self.topics.iter().take(topics).map(of_topic).chain([total]).collect()
    }

    fn lists(&self) -> impl Iterator<Item = (&'static str, &[String])> {
        let lists = [("Warnings", &self.warnings), ("Settings", &self.settings), ("Assumptions", &self.assumptions)];
        lists.into_iter().filter(|(_, lines)| !lines.is_empty()).map(|(title, lines)| (title, lines.as_slice()))
    }
}

fn judge(total: &Total) -> (Verdict, String) {
    let pays = |cost: f64| cost < total.kafka * (1.0 - SAVING_MIN);
    let saving = |cost: f64| {
        format!("{} ({})", dollars(total.kafka - cost), format::percent((total.kafka - cost) / total.kafka))
    };
    let today = format!("Traffic between zones costs {} per month today.", dollars(total.kafka));
    if total.bytes_per_second <= 0.0 {
        let text = "No records were produced, so there is nothing to estimate. Try again under a typical load.";
        (Verdict::NoTraffic, text.to_owned())
    } else if total.kafka <= 0.0 {
        let text = "Sakia would not pay: no traffic crosses a zone, or such traffic is free at these prices.";
        (Verdict::DoesNotPay, text.to_owned())
    } else if pays(total.sakia) {
        let mut text = format!("{today} Sakia would save {} with unchanged clients", saving(total.sakia));
        if total.sakia_tuned < total.sakia {
            text += &format!(", and {} with the settings below", saving(total.sakia_tuned));
        }
        (Verdict::Pays, text + ".")
    } else if pays(total.sakia_tuned) {
        let unchanged = if total.sakia < total.kafka {
            format!("With unchanged clients, Sakia would save only {}.", saving(total.sakia))
        } else {
            "Sakia would not pay with unchanged clients.".to_owned()
        };
        let text = format!("{today} {unchanged} The settings below would save {}.", saving(total.sakia_tuned));
        (Verdict::PaysIfTuned, text)
    } else if total.sakia_tuned < total.kafka {
        let saving = saving(total.sakia_tuned);
        let reason = format!("It would save only {saving}, which is within the error of this estimate.");
        (Verdict::DoesNotPay, format!("{today} Sakia would not pay. {reason}"))
    } else {
        let reason = "Too few records are replicated across zones to pay for the requests to the bucket.";
        (Verdict::DoesNotPay, format!("{today} Sakia would not pay. {reason}"))
    }
}

fn settings(prediction: &Prediction) -> Vec<String> {
    let mut by_topic = BTreeMap::<&str, Vec<&ThrottledProducer>>::new();
    for producer in &prediction.throttled_producers {
        by_topic.entry(&producer.topic).or_default().push(producer);
    }
    let mut settings = Vec::new();
    for (topic, producers) in by_topic {
        let Some(fastest) = producers.iter().max_by(|a, b| a.bytes_per_second.total_cmp(&b.bytes_per_second)) else {
            continue;
        };
        settings.push(format!(
            "Set batch.size={} on the producers of {topic}, as in docs/TUNING.md. The bucket would throttle them in {} \
             of those examined. Producer ID {} writes {} to partition {}, and would be held at {}. Such partitions are \
             priced with direct replication until then.",
            fastest.batch_size,
            quantity(producers.iter().map(|producer| producer.partition).collect::<BTreeSet<_>>().len(), "partition"),
            fastest.producer_id,
            byte_rate(fastest.bytes_per_second),
            fastest.partition,
            byte_rate(fastest.bucket_bytes_per_second),
        ));
    }
    if let Some(topics) = name_topics(prediction, |topic| topic.uses_relays) {
        settings.push(format!(
            "Set remote.wal.relay.enable=true on {topics}, and list the subnets of the producers in \
             client.zone.address.ranges. Their writes then stay in their zone, and take about twice as long. Busy \
             producers then need a batch.size of at least {MEDIUM_BATCH_BYTES}, or relays send their records directly."
        ));
    }
    settings
}

fn assumptions(prediction: &Prediction, assumed: &AssumedArgs, prices: &Prices) -> Vec<String> {
    let mut lines = vec!["The observed load lasts all month. Clients are spread evenly over the zones.".to_owned()];
    if prediction.has_assumed_zones {
        let zones = quantity(prediction.zones, "zone");
        lines.push(format!("Not every broker has a broker.rack, so the brokers are taken to be in {zones} (--zones, at most one per broker)."));
    }
    lines.push(if assumed.rack_aware_producers {
        "Producers of records without keys write to leaders in their own zone.".to_owned()
    } else {
        "Producers write to leaders in every zone (see --rack-aware-producers).".to_owned()
    });
    lines.push(if assumed.rack_aware_consumers {
        "Consumers read from a replica in their own zone if there is one.".to_owned()
    } else {
        "Consumers read from leaders. With client.rack they would cost less, on Kafka too (see --rack-aware-consumers)."
            .to_owned()
    });
    lines.push(match assumed.consumer_groups {
        Some(groups) => format!("Each record is read by {}.", quantity(groups, "consumer group")),
        None => {
            "Each group that committed offsets for a topic reads all of it. Other consumers, and share groups, are \
                 not visible (see --consumer-groups)."
                .to_owned()
        }
    });
    if let Some(topics) = name_topics(prediction, |topic| topic.batch_bytes.is_none()) {
        let size = format::bytes(ASSUMED_RECORD_BYTES);
        lines.push(format!("A record of {topics} has {size}, because no batch could be read."));
    }
    lines.push(format!(
        "Producers use acks=all, which takes {} ms through the bucket (--commit-latency-ms). Only idempotent producers \
         with batches below about 170 KiB are examined for throttling, in up to 1 MiB of a partition. They have five \
         batches in flight, as the Java client does, of the largest size seen or at least 16 KiB.",
        prediction.commit_latency.as_millis()
    ));
    lines.push("Sakia places the replicas, so that all partitions of a leader have the same followers.".to_owned());
    lines.push("Topics and groups that this user may not describe are not counted.".to_owned());
    lines.push("Machines, disks, tiered storage, internal topics and protocol overhead are not counted.".to_owned());
    lines.push(format!("Prices: {}", prices.source));
    lines
}

/// Names the most expensive of the matching topics, or returns `None` if there are none.
fn name_topics(prediction: &Prediction, is_match: impl Fn(&TopicEstimate) -> bool) -> Option<String> {
    let topics = prediction.topics.iter().filter(|topic| is_match(topic));
    let names: Vec<_> = topics.map(|topic| topic.topic.clone()).collect();
    (!names.is_empty()).then(|| format::list(&names))
}
