//! The `security` scenario: measures the cost of TLS and of ACLs, and the accuracy of quotas.
//!
//! Every cluster has one broker. As in `compare`, Kafka is warm, the systems take turns, and the median turn counts.

use std::time::Duration;

use clap::{Args, ValueEnum};
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::Workload;
use sakia_client::{ClientQuotaEntity, Connector};
use sakia_metadata::acl::{AclBinding, AclOperation, CLUSTER_NAME, PatternType, Permission, ResourceType, WILDCARD};
use sakia_metadata::client_quota::QuotaKind;
use sakia_protocol::api::error::ErrorCode;

use crate::cluster::{ClientSecurity, Cluster, ClusterSpec, Product, SASL_USER};
use crate::cpu::{CpuSets, pin_this_process};
use crate::options::Options;
use crate::process::wait_until;
use crate::results::Target::{AtLeast, AtMost};
use crate::results::{mb_per_cpu_second, mb_per_second, median_by, print_run};
use crate::runner::{fill, measure, take_turns, warm_up_jit, workload};

const ACL_COUNT: usize = 10_000;
const QUOTA_MB_PER_SECOND: u32 = 20;

/// The arguments of `security`.
#[derive(Args)]
pub(crate) struct SecurityArgs {
    /// Run only these parts
    #[arg(long, value_enum, value_delimiter = ',', value_name = "PART,...")]
    only: Vec<Part>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    Tls,
    Acls,
    Quotas,
}

pub(crate) fn run(args: &SecurityArgs, options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let cpus = CpuSets::detect()?;
    let mut runs = Vec::new();
    for part in Part::value_variants().iter().filter(|part| args.only.is_empty() || args.only.contains(part)) {
        pin_this_process(if *part == Part::Quotas { &cpus.all } else { &cpus.others })?;
        runs.extend(match part {
            Part::Tls => compare_tls(options, &cpus)?,
            Part::Acls => compare_acls(options, &cpus)?,
            Part::Quotas => measure_quotas(options)?,
        });
    }
    Ok(runs)
}

/// Runs `produce` on a new topic, and then `fetch` if there is one. Returns those runs.
fn run_turn(
    cluster: &mut Cluster,
    label: &str,
    produce: &Workload,
    fetch: Option<&Workload>,
) -> Result<Vec<RunResult>, BenchError> {
    let topic = cluster.create_topic_for(produce, &[])?;
    cluster.settle()?;
    let mut runs = vec![measure(cluster, &format!("Produce {label}"), produce, &topic)?];
    if let Some(fetch) = fetch {
        cluster.settle()?;
        runs.push(measure(cluster, &format!("Fetch {label}"), fetch, &topic)?);
    }
    cluster.delete_topic(&topic)?;
    Ok(runs)
}

fn compare_tls(options: &Options, cpus: &CpuSets) -> Result<Vec<RunResult>, BenchError> {
    let start = |product| Cluster::start(&ClusterSpec::pinned(product, ClientSecurity::Tls, &[], cpus), options);
    let sakia = start(Product::Sakia)?;
    let mut kafka = start(Product::Kafka)?;
    warm_up_jit(&mut kafka, Duration::from_secs(45), options)?;
    let mut clusters = [kafka, sakia];
    let fetch = workload("catch-up", options)?;
    let mut medians = Vec::new();
    for (title, name) in [("1 MB batches", "large-batches"), ("16 KB batches", "default-batches")] {
        let produce = workload(name, options)?;
        let mut turn = |index: usize| {
            let label = format!("with TLS, {title} / {}", clusters[index].product.name());
            run_turn(&mut clusters[index], &label, &produce, Some(&fetch))
        };
        for _ in 0..options.full_or_quick(2, 0) {
            turn(0)?;
        }
        let turns = take_turns(options.full_or_quick(3, 1), 2, turn)?;
        for index in 0..2 {
            let median = |turns: &Vec<Vec<RunResult>>| {
                median_by(turns.iter().map(|runs| &runs[index]).collect(), |run| mb_per_cpu_second(run)).clone()
            };
            let [kafka, sakia] = [&turns[0], &turns[1]].map(median);
            print_run(&kafka);
            print_run(&sakia);
            let ratio = mb_per_cpu_second(&sakia) / mb_per_cpu_second(&kafka);
            AtLeast(2.0).print("    MB per CPU second, relative to Kafka", ratio, "times");
            medians.extend([kafka, sakia]);
        }
    }
    Ok(medians)
}

/// Compares two brokers in pairs of turns, in alternating order, so that a drift of the machine's speed cancels out.
/// Small requests have the highest share of authorization in their cost.
fn compare_acls(options: &Options, cpus: &CpuSets) -> Result<Vec<RunResult>, BenchError> {
    // The nodes are anonymous on the controller's listener. The load generator has a user, which is not a super user.
    let authorizer =
        ["authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer", "super.users=User:ANONYMOUS"];
    let start =
        |configs| Cluster::start(&ClusterSpec::pinned(Product::Sakia, ClientSecurity::Sasl, configs, cpus), options);
    let mut clusters = [start(&[][..])?, start(&authorizer[..])?];
    create_acls(&clusters[1])?;
    let mut medians = Vec::new();
    for (title, name) in [("16 KB batches", "default-batches"), ("100-byte requests", "tiny-requests")] {
        let produce = Workload { duration: Duration::from_secs(1), ..workload(name, options)? };
        let mut pairs = Vec::new();
        for round in 0..options.full_or_quick(9, 1) {
            let mut pair = [RunResult::default(), RunResult::default()];
            for index in [round % 2, 1 - round % 2] {
                let label = format!("{title} / {}", ["no authorizer", "10,000 ACLs"][index]);
                pair[index] = run_turn(&mut clusters[index], &label, &produce, None)?.remove(0);
            }
            pairs.push(pair);
        }
        let increase = |[without, with]: &[RunResult; 2]| mb_per_cpu_second(without) / mb_per_cpu_second(with) - 1.0;
        let median = median_by(pairs, increase);
        median.iter().for_each(print_run);
        AtMost(3.0).print("    increase of the CPU time per MB", increase(&median) * 100.0, "%");
        medians.extend(median);
    }
    Ok(medians)
}

/// Creates the ACLs of many tenants, and those that the load generator needs. Checks that they are enforced.
fn create_acls(cluster: &Cluster) -> Result<(), BenchError> {
    let allow = |user: &str, resource_type, name: &str, pattern_type| AclBinding {
        resource_type,
        resource_name: name.to_owned(),
        pattern_type,
        principal: format!("User:{user}"),
        host: WILDCARD.to_owned(),
        operation: AclOperation::All,
        permission: Permission::Allow,
    };
    // The names sort on both sides of the topics in use, which are `perf` and a number.
    let tenant = |index: usize| {
        let name = format!("{}{index}-tenant", ["orders", "perf", "shipments"][index % 3]);
        allow(&format!("tenant{}", index % 500), ResourceType::Topic, &name, PatternType::ALL[index % 2])
    };
    let mut acls: Vec<_> = (2..ACL_COUNT).map(tenant).collect();
    acls.push(allow(SASL_USER, ResourceType::Topic, "perf", PatternType::Prefixed));
    acls.push(allow(SASL_USER, ResourceType::Cluster, CLUSTER_NAME, PatternType::Literal));
    Connector::default().connect(&cluster.controller)?.create_acls(&acls)?;
    let mut client = cluster.client()?;
    wait_until("the broker has the ACLs", || Ok(client.acls().is_ok_and(|acls| acls.len() == ACL_COUNT)))?;
    let topics = client.metadata(Some(&["forbidden".to_owned()]))?.topics;
    let is_denied = topics.iter().any(|topic| topic.error_code == ErrorCode::TopicAuthorizationFailed.code());
    if is_denied { Ok(()) } else { Err(BenchError::new("the broker does not enforce the ACLs")) }
}

/// Measures the rates of clients that could go faster than their quota, with partitions and connections on two shards.
fn measure_quotas(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let spec = ClusterSpec::without_bucket(Product::Sakia, 1, &["shards=2"]);
    let mut cluster = Cluster::start(&ClusterSpec { security: ClientSecurity::Sasl, ..spec }, options)?;
    let topic = fill(&mut cluster, &workload("quota-fill", options)?)?;
    let user = ClientQuotaEntity::from([("user".to_owned(), Some(SASL_USER.to_owned()))]);
    let quota = f64::from(QUOTA_MB_PER_SECOND);
    let mut client = cluster.client()?;
    let quotas = [QuotaKind::Produce, QuotaKind::Fetch].map(|kind| (kind.key(), Some(quota * 1e6)));
    client.alter_client_quotas(&user, &quotas)?;
    wait_until("the broker has the quotas", || Ok(client.client_quotas()?.contains_key(&user)))?;
    let mut runs = Vec::new();
    for (title, name) in [("Produce", "quota-produce"), ("Fetch", "quota-fetch")] {
        let label = format!("{title} with a quota of {quota} MB per second / Sakia");
        let run = measure(&mut cluster, &label, &workload(name, options)?, &topic)?;
        print_run(&run);
        AtMost(10.0).print("    deviation from the quota", (mb_per_second(&run) / quota - 1.0).abs() * 100.0, "%");
        runs.push(run);
    }
    Ok(runs)
}
