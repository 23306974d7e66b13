//! The `fairness` scenario: measures a producer's latency and the broker's memory while a second client sends the most
//! expensive request of each API in a loop.
//!
//! Both clients share the broker's only shard. To find the most expensive request, each candidate from `requests` is
//! sent once by a super user and once by a user without ACLs, and the longest pause of another connection counts. A
//! candidate for which the broker closes the connection is halved until the broker accepts it.

mod requests;

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use bytes::Bytes;
use clap::Args;
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_client::{Client, check};
use sakia_codegen::schema::Api;
use sakia_protocol::api::ApiKey;
use sakia_protocol::client::ApiVersions;
use sakia_protocol::codec::Encode;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::init_producer_id::InitProducerIdRequest;
use sakia_protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use sakia_protocol::messages::sasl_handshake::SaslHandshakeRequest;

use self::requests::{ExpensiveRequest, expensive_requests};
use crate::cluster::{ClientSecurity, Cluster, ClusterSpec, GUEST_USER, Product, SASL_PASSWORD, SASL_USER};
use crate::cpu::{CpuSets, pin_this_process};
use crate::options::Options;
use crate::process::{check_interrupt, wait_until, write_file};
use crate::results::Target::AtMost;
use crate::results::{p99_ms, print_run};
use crate::runner::{measure, measure_beside, workload};

const BUDGET_MIB: u32 = 256;

/// The numbers of partitions of one large topic, of topics with long names, and of long transactional IDs.
const PARTITIONS: u16 = 1_000;
const TOPICS: usize = 1_000;
const TRANSACTIONAL_IDS: usize = 400;

/// A candidate that the broker rejects is not made smaller than this number of elements.
const ELEMENTS_MIN: usize = 100;

/// The time in which the producer connects. A stall during its set-up would not be measured.
const HEAD_START: Duration = Duration::from_millis(300);

const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// The arguments of `fairness`.
#[derive(Args)]
pub(crate) struct FairnessArgs {
    /// Measure only these APIs, such as Metadata
    #[arg(long, value_delimiter = ',', value_name = "API,...")]
    only: Vec<String>,
    /// Print the pause and the memory of every candidate
    #[arg(long)]
    verbose: bool,
}

/// A request, and the longest time for which it delayed another connection.
struct Candidate {
    description: String,
    user: &'static str,
    frame: Bytes,
    pause: Duration,
}

pub(crate) fn run(args: &FairnessArgs, options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut cluster = start_cluster(options)?;
    let large_topic = cluster.create_topic(options.full_or_quick(PARTITIONS, 10), &[])?.name;
    create_state(&mut cluster.client()?, options)?;
    let load = workload("bystander", options)?;
    let topic = cluster.create_topic_for(&load, &[])?;
    cluster.settle()?;
    let mut runs = vec![measure(&mut cluster, "Produce alone", &load, &topic)?];
    print_run(&runs[0]);
    let mut peak_mib = take_peak_memory_mib(&cluster)?;
    println!("resident memory: {peak_mib:.0} MiB");

    let apis = sakia_codegen::read_schemas().map_err(|error| BenchError::with_context("invalid schema", error))?;
    for api in apis.iter().filter(|api| args.only.is_empty() || args.only.contains(&api.name)) {
        let mut api_peak_mib: f64 = 0.0;
        let found = find_most_expensive(&cluster, api, &large_topic, |Candidate { description, pause, .. }| {
            let memory_mib = take_peak_memory_mib(&cluster)?;
            api_peak_mib = api_peak_mib.max(memory_mib);
            if args.verbose {
                println!("    {description}: pause {pause:.1?}, {memory_mib:.0} MiB");
            }
            Ok(())
        });
        cluster.check_running()?;
        let Some(worst) = found? else { continue };
        let mut peer = Peer::new(&cluster.client()?, worst.user);
        let run = measure_beside(&mut cluster, &format!("Produce beside {}", api.name), &load, &topic, |stop| {
            thread::sleep(HEAD_START);
            while !stop.load(Ordering::Relaxed) {
                peer.exchange(&worst.frame)?;
            }
            Ok(())
        })?;
        api_peak_mib = api_peak_mib.max(take_peak_memory_mib(&cluster)?);
        peak_mib = peak_mib.max(api_peak_mib);
        AtMost(50.0).print(&format!("{}: p99", run.label), p99_ms(&run), "ms");
        println!("    {}: pause {:.1?}, {api_peak_mib:.0} MiB", worst.description, worst.pause);
        runs.push(run);
    }
    AtMost(1.25).print("Peak resident memory, relative to the budget", peak_mib / f64::from(BUDGET_MIB), "times");
    Ok(runs)
}

fn start_cluster(options: &Options) -> Result<Cluster, BenchError> {
    let cpus = CpuSets::detect()?;
    pin_this_process(&cpus.others)?;
    let configs = [
        "shards=1",
        &format!("memory.budget.bytes={}", BUDGET_MIB << 20),
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        &format!("super.users=User:ANONYMOUS;User:{SASL_USER}"),
        "offsets.topic.replication.factor=1",
        "transaction.state.log.replication.factor=1",
        "transaction.state.log.min.isr=1",
    ];
    Cluster::start(&ClusterSpec::pinned(Product::Sakia, ClientSecurity::Sasl, &configs, &cpus), options)
}

/// Creates the topics and transactional IDs over which filters and patterns have to run, and starts the coordinators.
fn create_state(client: &mut Client, options: &Options) -> Result<(), BenchError> {
    let topic = |index| CreatableTopic {
        name: format!("{index:x>249}"),
        num_partitions: 1,
        replication_factor: 1,
        ..CreatableTopic::default()
    };
    let topics = (0..options.full_or_quick(TOPICS, 10)).map(topic).collect();
    for result in client.call(&CreateTopicsRequest { topics, timeout_ms: 30_000, validate_only: false })?.topics {
        check(result.error_code, &result.name, result.error_message.as_deref())?;
    }
    for key_type in [0, 1] {
        let request = FindCoordinatorRequest { key_type, ..FindCoordinatorRequest::for_group("first") };
        wait_until("the coordinator exists", || Ok(client.call(&request)?.into_coordinator().error_code == 0))?;
    }
    for index in 0..options.full_or_quick(TRANSACTIONAL_IDS, 10) {
        let transactional_id = Some(format!("{index:x>1000}"));
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms: 10_000, ..Default::default() };
        wait_until("the transactional ID exists", || Ok(client.call(&request)?.error_code == 0))?;
    }
    Ok(())
}

/// Tries all candidates, and calls `on_tried` after each. Returns `None` if the broker does not serve the API.
fn find_most_expensive(
    cluster: &Cluster,
    api: &Api,
    topic: &str,
    mut on_tried: impl FnMut(&Candidate) -> Result<(), BenchError>,
) -> Result<Option<Candidate>, BenchError> {
    let mut observer = cluster.client()?;
    let Some(key) = ApiKey::from_wire(api.key) else { return Ok(None) };
    let Some(version) = observer.versions().highest_with_topic_names(key) else { return Ok(None) };
    let mut worst: Option<Candidate> = None;
    for mut request in expensive_requests(api, version, topic) {
        for user in [SASL_USER, GUEST_USER] {
            let mut peer = Peer::new(&observer, user);
            loop {
                check_interrupt()?;
                let frame = encode(key, version, &request)?;
                let (is_accepted, pause) = observe_pause(&mut observer, || peer.exchange(&frame))?;
                let description = describe(&request, user, is_accepted);
                let candidate = Candidate { description, user, frame, pause };
                on_tried(&candidate)?;
                if worst.as_ref().is_none_or(|worst| pause > worst.pause) {
                    worst = Some(candidate);
                }
                if is_accepted || request.count / 2 < ELEMENTS_MIN {
                    break;
                }
                request.count /= 2;
            }
        }
    }
    Ok(worst)
}

fn describe(request: &ExpensiveRequest<'_>, user: &str, is_accepted: bool) -> String {
    let outcome = if is_accepted { "" } else { ", closed" };
    format!("{:?} {} x {} from {user}{outcome}", request.shape, request.path.join("."), request.count)
}

/// Runs `work`, and returns its result with the longest round trip that `observer` had in the meantime.
fn observe_pause<T>(
    observer: &mut Client,
    work: impl FnOnce() -> Result<T, BenchError>,
) -> Result<(T, Duration), BenchError> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let pause = scope.spawn(|| -> Result<Duration, BenchError> {
            let mut longest = Duration::ZERO;
            while !is_done.load(Ordering::Relaxed) {
                let started = Instant::now();
                observer.call(&ApiVersions::request())?;
                longest = longest.max(started.elapsed());
                thread::sleep(Duration::from_millis(1));
            }
            Ok(longest)
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        Ok((result?, pause.join().expect("the observer does not panic")?))
    })
}

/// Returns the most memory that the broker has had resident since the previous call.
fn take_peak_memory_mib(cluster: &Cluster) -> Result<f64, BenchError> {
    let dir = format!("/proc/{}", cluster.brokers[0].process.id());
    let status = fs::read_to_string(format!("{dir}/status")).unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
    // This value resets the peak; see proc_pid_clear_refs(5).
    write_file(format!("{dir}/clear_refs").as_ref(), "5")?;
    Ok(kib.unwrap_or(f64::NAN) / 1024.0)
}

fn encode(api_key: ApiKey, api_version: i16, body: &impl Encode) -> Result<Bytes, BenchError> {
    let header = RequestHeader { api_key, api_version, correlation_id: 0, client_id: Some("expensive".into()) };
    encode_request(&header, body).map_err(|error| BenchError::with_context("failed to encode a request", error))
}

/// A client that sends prepared frames and discards the responses, so that it needs little CPU time itself.
struct Peer {
    address: sakia_client::BrokerAddress,
    user: &'static str,
    stream: Option<TcpStream>,
}

impl Peer {
    fn new(neighbor: &Client, user: &'static str) -> Self {
        Self { address: neighbor.address().clone(), user, stream: None }
    }

    /// Sends a request, and returns whether the broker responded rather than closing the connection.
    fn exchange(&mut self, frame: &[u8]) -> Result<bool, BenchError> {
        let mut stream = self.stream.take().map_or_else(|| self.connect(), Ok)?;
        self.stream = exchange(&mut stream, frame).ok().map(|()| stream);
        Ok(self.stream.is_some())
    }

    fn connect(&self) -> Result<TcpStream, BenchError> {
        let failed = |error| BenchError::with_context("failed to connect to the broker", error);
        let mut stream = self.address.open_stream(RESPONSE_TIMEOUT).map_err(failed)?;
        let handshake = encode(ApiKey::SaslHandshake, 1, &SaslHandshakeRequest { mechanism: "PLAIN".to_owned() })?;
        let auth_bytes = format!("\0{}\0{SASL_PASSWORD}", self.user).into();
        for frame in [handshake, encode(ApiKey::SaslAuthenticate, 1, &SaslAuthenticateRequest { auth_bytes })?] {
            exchange(&mut stream, &frame).map_err(failed)?;
        }
        Ok(stream)
    }
}

fn exchange(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    stream.write_all(frame)?;
    let mut prefix = [0; LENGTH_BYTES];
    stream.read_exact(&mut prefix)?;
    io::copy(&mut stream.take(u32::from_be_bytes(prefix).into()), &mut io::sink()).map(drop)
}
