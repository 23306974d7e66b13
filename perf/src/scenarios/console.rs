//! The `console` scenario: measures the pages of a cluster with 20,000 partitions, and their effect on a producer.
//!
//! Half of the partitions belong to ten large topics, and the others to one topic each. One group has offsets in all of
//! them, and a thousand further groups and quotas fill the other lists. `sakia console` shares the machine with the
//! brokers. Turns in which it only samples its history alternate with turns in which its pages are opened one after
//! another, at each of the rates in [`USAGES`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_client::{ClusterClient, PartitionOffsets, Scraper, check};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};

use crate::cluster::{Cluster, ClusterSpec, REMOTE_WAL};
use crate::options::Options;
use crate::process::wait_until;
use crate::results::Target::AtMost;
use crate::results::{median_by, p50_ms, p99_ms, print_run};
use crate::runner::{measure, measure_beside, take_turns, workload};

const LARGE_TOPICS: usize = 10;

/// With thousands of topics, creating another takes about 10 ms, so a larger request could time out.
const TOPICS_PER_REQUEST: usize = 100;

/// The labels of the turns that use the console, and their pauses between pages. An open page refreshes itself every ten
/// seconds, so these correspond to 5 and 40 open pages.
const USAGES: [(&str, Duration); 2] =
    [("a page every 2 s", Duration::from_secs(2)), ("4 pages per second", Duration::from_millis(250))];

/// The load times of one page, in milliseconds, and its largest size.
#[derive(Clone, Default)]
struct PageLoads {
    millis: Vec<f64>,
    bytes: usize,
}

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut cluster = Cluster::start(&ClusterSpec::sakia(&["offsets.topic.replication.factor=2"]), options)?;
    let large_topic = create_idle_topics(&cluster, options.full_or_quick(1_000, 10))?;
    let load = workload("beside-console", options)?;
    let topic = cluster.create_topic_for(&load, &[])?;
    create_groups_and_quotas(&cluster, &topic.name, options.full_or_quick(1_000, 10))?;
    let origin = cluster.start_console(options)?;
    cluster.settle()?;
    let lists = ["/", "/brokers", "/broker?id=2", "/topics", "/topics?sort=-size", "/topics?q=small-7", "/groups"];
    let mut paths = Vec::from(lists.map(str::to_owned));
    paths.extend([format!("/topic?name={large_topic}"), format!("/records?topic={}", topic.name)]);
    paths.extend(["/reassignments", "/wal", "/cost", "/advice"].map(str::to_owned));
    paths.extend(["/topics?sort=-in", "/groups?sort=-time", "/group?id=all&sort=-time", "/clients"].map(str::to_owned));
    paths.extend(["/transactions", "/users", "/acls", "/quotas"].map(str::to_owned));
    let urls: Vec<_> = paths.iter().map(|path| format!("{origin}{path}")).collect();

    let mut user = ConsoleUser { pages: vec![PageLoads::default(); urls.len()], urls, next: 0 };
    measure(&mut cluster, "Warm-up", &load, &topic)?;
    let turns = take_turns(options.full_or_quick(5, 1), 1 + USAGES.len(), |index| {
        if index == 0 {
            return measure(&mut cluster, "Produce with an idle console", &load, &topic);
        }
        let (usage, pause) = USAGES[index - 1];
        measure_beside(&mut cluster, &format!("Produce with {usage}"), &load, &topic, |stop| user.browse(pause, stop))
    })?;

    for (path, page) in paths.iter().zip(user.pages) {
        let slowest = page.millis.iter().copied().fold(f64::NAN, f64::max);
        let label = format!("{path}: slowest of {} loads, {} bytes", page.millis.len(), page.bytes);
        AtMost(500.0).print(&label, slowest, "ms");
    }
    for ((usage, _), runs) in USAGES.into_iter().zip(&turns[1..]) {
        for (name, latency) in [("p50", p50_ms as fn(&RunResult) -> f64), ("p99", p99_ms)] {
            let median = |runs: &[RunResult]| median_by(runs.iter().map(latency).collect(), |ms| *ms);
            let before = median(&turns[0]);
            let after = median(runs);
            let label = format!("{usage}: produce {name} from {before:.2} to {after:.2} ms");
            AtMost(10.0).print(&label, (after / before - 1.0) * 100.0, "%");
        }
    }
    let runs: Vec<_> = turns.into_iter().map(|runs| median_by(runs, p99_ms)).collect();
    runs.iter().for_each(print_run);
    Ok(runs)
}

/// Creates the topics that receive no records, and returns the name of a large one.
fn create_idle_topics(cluster: &Cluster, partitions: u16) -> Result<String, BenchError> {
    let mut client = cluster.client()?;
    let mut large_topic = String::new();
    for round in 0..LARGE_TOPICS {
        let small = |index| CreatableTopic {
            name: format!("small-{round}-{index}"),
            num_partitions: 1,
            replication_factor: 2,
            ..CreatableTopic::default()
        };
        for topics in (0..partitions).map(small).collect::<Vec<_>>().chunks(TOPICS_PER_REQUEST) {
            let request = CreateTopicsRequest { topics: topics.to_vec(), timeout_ms: 10_000, validate_only: false };
            for result in client.call(&request)?.topics {
                check(result.error_code, &result.name, result.error_message.as_deref())?;
            }
        }
        large_topic = cluster.create_topic(partitions, REMOTE_WAL)?.name;
    }
    wait_until("all replicas are in sync", || {
        let topics = client.metadata(None)?.topics;
        let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
        Ok(partitions.all(|partition| partition.isr_nodes.len() == partition.replica_nodes.len()))
    })?;
    Ok(large_topic)
}

/// Creates the group `all`, and `count` quotas and groups that are at different offsets of `topic`.
fn create_groups_and_quotas(cluster: &Cluster, topic: &str, count: i64) -> Result<(), BenchError> {
    let mut client = cluster.client()?;
    for number in 0..count {
        let entity = [("client-id".to_owned(), Some(format!("client-{number}")))].into();
        client.alter_client_quotas(&entity, &[("producer_byte_rate", Some(1e9))])?;
    }
    let topics = client.metadata(None)?.topics;
    let mut client = ClusterClient::connect(&cluster.bootstrap(), Duration::from_mins(1))?;
    let mut commit = |group: &str, offsets: PartitionOffsets| {
        client.on_coordinator(group, |coordinator| coordinator.commit_offsets(group, &offsets))
    };
    for number in 0..count {
        commit(&format!("group-{number}"), [((topic.to_owned(), 0), number)].into())?;
    }
    for topics in topics.chunks(TOPICS_PER_REQUEST) {
        let partitions =
            topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it.partition_index)));
        commit("all", partitions.map(|(topic, index)| ((topic.name.clone().unwrap_or_default(), index), 0)).collect())?;
    }
    Ok(())
}

/// Opens the pages in turn, and records their load times.
struct ConsoleUser {
    urls: Vec<String>,
    pages: Vec<PageLoads>,
    next: usize,
}

impl ConsoleUser {
    fn browse(&mut self, pause: Duration, is_done: &AtomicBool) -> Result<(), BenchError> {
        // The first pause lets the producer start.
        thread::sleep(pause / 2);
        while !is_done.load(Ordering::Relaxed) {
            let started = Instant::now();
            let page = &mut self.pages[self.next];
            let html = Scraper::default().scrape(&self.urls[self.next])?;
            page.millis.push(started.elapsed().as_secs_f64() * 1e3);
            page.bytes = page.bytes.max(html.len());
            self.next = (self.next + 1) % self.urls.len();
            thread::sleep(pause);
        }
        Ok(())
    }
}
