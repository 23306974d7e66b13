//! Sizes a cluster for `sakia cost model --host`: the brokers of each instance type, what runs out first, and the bill.

mod fit;
mod instances;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use clap::builder::PossibleValuesParser;
use sakia_admin::format::{self, quantity};
use sakia_bench::sweep::HostProfile;
use sakia_remote::cost::MONTH_SECONDS;
use serde_json::{Value, json};

use self::fit::{BROKERS_MAX, Resource, UTILIZATION_MAX, Usage, highest_measured_rate};
pub(super) use self::fit::{Cluster, ClusterLoad};
use self::instances::{INSTANCES, SOURCE};
use crate::error::CliError;
use crate::output::{printable, row, table_with_numbers};
use crate::selftest::parse_rate;

#[derive(Args)]
#[command(next_help_heading = "Sizing")]
pub(super) struct SizingArgs {
    /// Size a cluster with this file of `sakia bench sweep --calibrate`, and model one of its brokers
    #[arg(long, value_name = "FILE", requires = "cluster_rate")]
    #[arg(conflicts_with_all = ["record_mib_per_second", "partitions", "instance_hour", "disk_gib_month"])]
    pub(super) host: Option<PathBuf>,
    /// Produce throughput of the whole cluster at its peak, after compression, such as 500MB/s
    #[arg(long, value_name = "RATE", value_parser = parse_rate, requires = "host")]
    pub(super) cluster_rate: Option<u64>,
    /// Partitions of the whole cluster that receive records
    #[arg(long, value_name = "N", default_value = "120", requires = "host")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(super) cluster_partitions: u32,
    /// Batches in a produce request, each of --request-bytes
    #[arg(long, value_name = "N", default_value = "1", requires = "host")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) batches_per_request: u32,
    /// Clients and brokers use TLS
    #[arg(long, requires = "host")]
    pub(super) tls: bool,
    /// Instance type to describe in detail [default: the cheapest]
    #[arg(long, requires = "host", value_parser = PossibleValuesParser::new(INSTANCES.map(|it| it.name)))]
    pub(super) instance: Option<String>,
}

/// The clusters that carry a load.
pub(super) struct Sizing {
    load: ClusterLoad,
    host: HostProfile,
    /// Each cluster with its monthly bill, the cheapest first.
    clusters: Vec<(Cluster, f64)>,
    /// The index of the cluster that is described in detail.
    chosen: usize,
}

impl Sizing {
    /// `bill` returns what one broker of a cluster costs per month. `instance` names the type to describe.
    pub(super) fn new(
        load: ClusterLoad,
        host: HostProfile,
        instance: Option<&str>,
        bill: impl Fn(&Cluster) -> Result<f64, CliError>,
    ) -> Result<Self, CliError> {
        // One shard leads a partition, so no number of brokers helps if that takes more than a CPU.
        let shape = load.shape(load.partitions.into());
        let partitions_min =
            (load.bytes_per_second * load.cpu_seconds(host.costs(shape), 0.0) / UTILIZATION_MAX).ceil();
        if partitions_min > load.partitions.into() {
            return Err(CliError::invalid(format!(
                "one shard leads each partition, so this rate needs --cluster-partitions of at least {partitions_min}"
            )));
        }
        let mut clusters = Vec::new();
        for instance in INSTANCES {
            if let Some(cluster) = Cluster::fit(&load, instance, &host)? {
                let dollars = bill(&cluster)? * f64::from(cluster.brokers);
                clusters.push((cluster, dollars));
            }
        }
        clusters.sort_by(|first, second| first.1.total_cmp(&second.1));
        let chosen = clusters.iter().position(|(cluster, _)| instance.is_none_or(|name| name == cluster.instance.name));
        let chosen = chosen.ok_or_else(|| {
            CliError::invalid(format!(
                "the workload needs more than {BROKERS_MAX} brokers; check its units and --zones"
            ))
        })?;
        Ok(Self { load, host, clusters, chosen })
    }

    pub(super) fn chosen(&self) -> &Cluster {
        &self.clusters[self.chosen].0
    }

    /// Returns what the figures rest on, and where they may be wrong.
    fn notes(&self) -> Vec<String> {
        let Self { load, host, .. } = self;
        let cluster = self.chosen();
        let (rate, limit) = highest_measured_rate(load, host);
        let records = Vec::from_iter(host.records.iter().map(|(key, value)| format!("{key}={value}"))).join(" ");
        let mut notes = vec![
            format!(
                "The calibration ran on {}, with {records}. There, this workload with all its replicas reaches {}, \
                 limited by {}.",
                host.machine,
                format::byte_rate(rate),
                if limit == Resource::Cpu { "CPU" } else { "the highest write rate that was measured" },
            ),
            "Anything larger is extrapolated: it assumes CPUs of the same speed, an even load, and that more shards and \
             brokers do not slow each other. Calibrate on the instance type, and benchmark the cluster."
                .to_owned(),
        ];
        let shards = f64::from(cluster.brokers) * cluster.shards as f64;
        if host.lacks_partitions(load.shape(shards)) {
            notes.push(
                "Each shard has more partitions than in the calibration, so it may need more CPU time.".to_owned(),
            );
        }
        if cluster.brokers > load.partitions {
            let brokers = cluster.brokers;
            notes
                .push(format!("The partitions are too few to spread evenly over the brokers. Use at least {brokers}."));
        }
        notes
    }

    pub(super) fn to_json(&self) -> Value {
        let cluster = |(cluster, dollars): &(Cluster, f64)| {
            json!({
                "instance": cluster.instance.name,
                "brokers": cluster.brokers,
                "shards": cluster.shards,
                "drives": cluster.instance.drives,
                "runs_out_first": cluster.scarcest().resource,
                "per_broker": cluster.usage,
                "instance_dollars_per_month": instance_dollars(cluster),
                "total_dollars_per_month": dollars,
            })
        };
        let (rate, limit) = highest_measured_rate(&self.load, &self.host);
        json!({
            "chosen": self.chosen().instance.name,
            "clusters": self.clusters.iter().map(cluster).collect::<Value>(),
            "measured_host": { "cpus": self.host.machine.cpus, "bytes_per_second_max": rate, "limit": limit },
            "notes": self.notes(),
            "prices": SOURCE,
        })
    }

    pub(super) fn to_text(&self) -> String {
        let rows = self.clusters.iter().map(|(cluster, dollars)| {
            let scarcest = cluster.scarcest();
            let first = format!("{} ({})", name(scarcest.resource), format::percent(scarcest.fraction()));
            let [instances, total] = [instance_dollars(cluster), *dollars].map(format::dollars);
            let Cluster { instance, brokers, shards, .. } = cluster;
            row([&instance.name, brokers, shards, &instance.drives, &instances, &total, &first])
        });
        let header = ["instance", "brokers", "shards", "drives", "instances/month", "total/month", "runs out first"];
        let chosen = self.chosen();
        let usage = |usage: &Usage| {
            let [needed, available] = [usage.needed, usage.available].map(|value| match usage.resource {
                Resource::Cpu => format!("{} shards", format::number(value)),
                Resource::Memory | Resource::DriveSpace => format::bytes(value),
                _ => format::byte_rate(value),
            });
            row([&name(usage.resource), &needed, &available, &format::percent(usage.fraction())])
        };
        let outage = if self.load.zones > 1 { "one zone" } else { "one broker" };
        let intro = format!(
            "These clusters carry {} with {} in {}. With {outage} down, they use at most {} of any resource. The shards \
             and drives are those of each broker. The total has the cheaper of direct replication and the remote WAL. \
             Three small controllers and tiered storage come on top. Prices: {SOURCE}.",
            format::byte_rate(self.load.bytes_per_second),
            quantity(self.load.replicas, "replica"),
            quantity(self.load.zones, "zone"),
            format::percent(UTILIZATION_MAX),
        );
        let title = format!("each of {} {}", chosen.brokers, chosen.instance.name);
        format!(
            "{}\n{}\n{}\n{}\n",
            format::wrap("", &intro),
            table_with_numbers(&header, 1..6, rows),
            table_with_numbers(&[&title, "needs", "has", "used"], 1..4, chosen.usage.iter().map(usage)),
            self.notes().iter().map(|note| format::wrap("  - ", &printable(note))).collect::<String>(),
        )
    }
}

/// Returns a warning if the instance whose price `cost model` assumes by default cannot carry a broker's load.
pub(super) fn check_default_instance(load: &ClusterLoad, dollars_per_hour: f64) -> Option<String> {
    let instance = INSTANCES[0];
    let stored = load.bytes_per_second * f64::from(load.replicas);
    let network = stored.max(load.sent(load.bytes_per_second, stored));
    (dollars_per_hour == instance.dollars_per_hour && network > instance.network_gbit_per_second * 1e9 / 8.0).then(|| {
        format!(
            "The price of the instance is that of an {}, whose network cannot carry {}. Size a cluster with --host.",
            instance.name,
            format::byte_rate(network)
        )
    })
}

fn instance_dollars(cluster: &Cluster) -> f64 {
    f64::from(cluster.brokers) * cluster.instance.dollars_per_hour * MONTH_SECONDS / 3600.0
}

fn name(resource: Resource) -> &'static str {
    match resource {
        Resource::Cpu => "CPU",
        Resource::Memory => "memory",
        Resource::NetworkIn => "network in",
        Resource::NetworkOut => "network out",
        Resource::DriveWrites => "drive writes",
        Resource::DriveSpace => "drive space",
    }
}
