//! `sakia cost model`: predicts the monthly cost of one broker from a workload and the broker's settings.
//!
//! The settings and prices go through the broker's own config parser, so they have the same defaults and limits.

use std::path::PathBuf;

use clap::Args;
use clap::builder::PossibleValuesParser;
use sakia_admin::format;
use sakia_bench::sweep::HostProfile;
use sakia_config::{ConfigValues, WalConfig};
use sakia_remote::cost::model::{
    BrokerMachine, Clients, KIP_MACHINE, KIP_PRICES, KIP_TRAFFIC, LineItem, ObjectCut, OneReplicaSaving, RelayEstimate,
    Workload, estimate,
};
use sakia_remote::cost::{Prices, price_list};
use sakia_remote::profile::StoreProfile;
use sakia_remote::url::{StorageUrl, UrlError, zones};
use serde_json::{Value, json};

use super::sizing::{self, Cluster, ClusterLoad, Sizing, SizingArgs};
use crate::error::CliError;
use crate::output::{print, printable, row, table_with_numbers};
use crate::{OutputArgs, properties};

const MIB: f64 = 1024.0 * 1024.0;

#[derive(Args)]
pub struct ModelArgs {
    /// Reproduce the table in KIP-1176, with its workload and its prices
    #[arg(long, conflicts_with_all = ["WorkloadArgs", "ClientArgs", "SettingArgs", "MachineArgs", "SizingArgs"])]
    kip: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    clients: ClientArgs,
    #[command(flatten)]
    settings: SettingArgs,
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    sizing: SizingArgs,
}

#[derive(Args)]
#[command(next_help_heading = "Workload")]
struct WorkloadArgs {
    /// Produce throughput of the partitions that the broker leads
    #[arg(long, default_value = "30", value_name = "MIB/S", value_parser = positive)]
    record_mib_per_second: f64,
    /// Record bytes per partition in a produce request; larger requests make fewer objects at low throughput
    #[arg(long, default_value = "1024", value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..))]
    request_bytes: u32,
    /// Number of partitions that the broker leads and that receive records
    #[arg(long, default_value = "16", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: u32,
    /// Followers of each partition in other zones than the leader, or in the same one with --zones 1
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(u32).range(0..=9))]
    followers: u32,
    /// Followers of each partition in the leader's zone, which read the bucket but save nothing
    #[arg(long, default_value = "0", value_name = "FOLLOWERS", value_parser = clap::value_parser!(u32).range(0..=9))]
    same_zone_followers: u32,
    /// Brokers over which the followers are spread; each downloads the objects [default: one per follower]
    #[arg(long, value_name = "BROKERS", value_parser = clap::value_parser!(u32).range(1..))]
    follower_brokers: Option<u32>,
    /// Half of the load has remote.wal.ack=object, which needs objects of its own
    #[arg(long)]
    mixed_acks: bool,
    /// Compression ratio of WAL objects, relative to the produced batches
    #[arg(long, default_value = "1", value_name = "TIMES", value_parser = positive)]
    compression_ratio: f64,
}

#[derive(Args)]
#[command(next_help_heading = "Clients")]
struct ClientArgs {
    /// Zones over which the brokers, the producers and the consumers are spread evenly
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..))]
    zones: u32,
    /// Producers write only to leaders in their own zone (KIP-1123), which needs records without keys
    #[arg(long)]
    rack_aware_producers: bool,
    /// Assume that every producer names its zone and writes to a follower there, if any (remote.wal.relay.enable)
    #[arg(long)]
    relay: bool,
    /// Brokers in other zones to which a relay passes records [default: one per other zone with a follower]
    #[arg(long, value_name = "BROKERS", value_parser = clap::value_parser!(u32).range(1..))]
    relay_leaders: Option<u32>,
    /// Consumer groups, each of which reads every record
    #[arg(long, default_value = "1", value_name = "GROUPS")]
    consumer_groups: u32,
    /// The zones of the consumers are known, so they read from a replica in their own zone if there is one
    #[arg(long)]
    rack_aware_consumers: bool,
}

#[derive(Args)]
#[command(next_help_heading = "Broker settings")]
pub(super) struct SettingArgs {
    /// Read the remote.wal.* settings, the bucket and the prices from this broker config file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a config from the file or the environment, such as a price; may be repeated
    #[arg(long = "override", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// Store whose list prices and timing to use [default: that of remote.wal.storage.url, or s3-express without one]
    #[arg(long, value_parser = PossibleValuesParser::new(price_list::NAMES))]
    store: Option<String>,
    /// Sets remote.wal.log.manager.combiner.task.interval.ms
    #[arg(long, value_name = "MS")]
    put_interval_ms: Option<u32>,
    /// Sets remote.wal.log.manager.combiner.task.upload.bytes
    #[arg(long, value_name = "BYTES")]
    upload_bytes: Option<String>,
    /// Sets remote.wal.put.rate.max
    #[arg(long, value_name = "PUTS/S")]
    put_rate_max: Option<u32>,
    /// Sets remote.wal.retention.ms
    #[arg(long, value_name = "HOURS", value_parser = positive)]
    bucket_hours: Option<f64>,
}

#[derive(Args)]
#[command(next_help_heading = "Instance and disk")]
struct MachineArgs {
    /// Retention on the local disk
    #[arg(long, default_value = "24", value_name = "HOURS", value_parser = positive)]
    disk_hours: f64,
    /// Price of the instance, in dollars per hour
    #[arg(long, default_value = "0.904", value_name = "DOLLARS", value_parser = positive)]
    instance_hour: f64,
    /// Price of the disk, in dollars per GiB and month
    #[arg(long, default_value = "0.08", value_name = "DOLLARS", value_parser = positive)]
    disk_gib_month: f64,
}

fn positive(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if (1e-9..=1e9).contains(&number) { Ok(number) } else { Err("must be greater than 0 and at most 1e9".to_owned()) }
}

impl WorkloadArgs {
    fn workload(&self, zones: u32, store: StoreProfile) -> Result<Workload, CliError> {
        let followers = self.followers + self.same_zone_followers;
        let follower_brokers = self.follower_brokers.unwrap_or(followers);
        if followers == 0 {
            return Err(CliError::invalid(
                "a partition without followers is not replicated, so there is nothing to compare; with \
                 --followers 2, the last lines show what one replica would save",
            ));
        }
        if follower_brokers < followers {
            return Err(CliError::invalid(format!("--follower-brokers must be at least the {followers} followers")));
        }
        Ok(Workload {
            bytes_per_second: self.record_mib_per_second * MIB,
            request_bytes: f64::from(self.request_bytes),
            partitions: self.partitions,
            followers,
            cross_zone_followers: if zones == 1 { 0 } else { self.followers },
            follower_brokers,
            streams: if self.mixed_acks { 2 } else { 1 },
            compression_ratio: self.compression_ratio,
            store,
        })
    }
}

impl ModelArgs {
    fn clients(&self) -> Clients {
        let ClientArgs { zones, rack_aware_producers, consumer_groups, rack_aware_consumers, .. } = self.clients;
        Clients { zones, rack_aware_producers, consumer_groups, rack_aware_consumers }
    }

    /// Returns the load of the cluster that is to be sized, or else that of the one broker.
    fn cluster_load(&self) -> ClusterLoad {
        let workload = &self.workload;
        ClusterLoad {
            bytes_per_second: self.sizing.cluster_rate.map_or(workload.record_mib_per_second * MIB, |rate| rate as f64),
            partitions: self.sizing.cluster_partitions,
            batch_bytes: workload.request_bytes.into(),
            batches_per_request: self.sizing.batches_per_request,
            replicas: 1 + workload.followers + workload.same_zone_followers,
            consumer_groups: self.clients.consumer_groups,
            has_tls: self.sizing.tls,
            retention_seconds: self.machine.disk_hours * 3600.0,
            zones: self.clients.zones,
        }
    }

    /// Returns the workload and the machine of the broker that the options describe, or of one broker of `cluster`.
    fn broker(&self, cluster: Option<&Cluster>, prices: &Prices) -> Result<(Workload, BrokerMachine), CliError> {
        let mut workload = self.workload.workload(self.clients.zones, StoreProfile::for_prices(prices))?;
        let MachineArgs { disk_hours, instance_hour, disk_gib_month } = self.machine;
        let mut machine = BrokerMachine { instance_hour, disk_gib_month, disk_hours_direct: disk_hours, disk_hours };
        if let Some(cluster) = cluster {
            let load = self.cluster_load();
            workload.bytes_per_second = load.bytes_per_second / f64::from(cluster.brokers);
            workload.partitions = load.partitions.div_ceil(cluster.brokers);
            // The price of the instance includes its drives.
            machine =
                BrokerMachine { instance_hour: cluster.instance.dollars_per_hour, disk_gib_month: 0.0, ..machine };
        }
        Ok((workload, machine))
    }

    /// Sizes a cluster, if the options ask for that. Its bill is that of the cheaper way to replicate.
    fn size(&self, wal: &WalConfig) -> Result<Option<Sizing>, CliError> {
        let Some(path) = &self.sizing.host else { return Ok(None) };
        let bill = |cluster: &Cluster| {
            let (workload, machine) = self.broker(Some(cluster), &wal.prices)?;
            let mut costs = estimate(&workload.traffic(&wal.upload_settings(), &wal.prices), &machine, &wal.prices);
            costs.lines.extend(self.clients().costs(&workload, &wal.prices));
            Ok(costs.total().direct.min(costs.total().remote_wal))
        };
        Sizing::new(self.cluster_load(), HostProfile::read(path)?, self.sizing.instance.as_deref(), bill).map(Some)
    }
}

impl SettingArgs {
    pub(super) fn values(&self) -> Result<ConfigValues, CliError> {
        let options = [
            ("price.list", self.store.clone()),
            ("log.manager.combiner.task.interval.ms", self.put_interval_ms.map(|ms| ms.to_string())),
            ("log.manager.combiner.task.upload.bytes", self.upload_bytes.clone()),
            ("put.rate.max", self.put_rate_max.map(|rate| rate.to_string())),
            ("retention.ms", self.bucket_hours.map(|hours| format!("{:.0}", hours * 3_600_000.0))),
        ];
        let mut texts = properties::read(self.config.as_deref(), &self.overrides)?;
        texts.extend(options.into_iter().filter_map(|(key, value)| Some((format!("remote.wal.{key}"), value?))));
        let (values, _) = ConfigValues::validate(&texts).map_err(CliError::invalid)?;
        Ok(values)
    }
}

pub(super) fn wal_config(values: &ConfigValues) -> Result<WalConfig, CliError> {
    let wal = WalConfig::from_values(values).map_err(CliError::invalid)?;
    check_buckets(&wal.url)
        .map_err(|error| CliError::invalid(format!("remote.wal.storage.url is invalid: {}", error.reason())))?;
    Ok(wal)
}

/// Returns a sentence if a broker with these properties would not pay the amounts of the remote WAL, or need not.
fn describe_switches(values: &ConfigValues, is_saving: bool) -> Option<String> {
    let switches = ["remote.log.wal.storage.system.enable", "log.remote.wal.storage.enable"];
    if let Some(key) = switches.into_iter().find(|key| values.is_switched_off(key)) {
        Some(format!("With {key}=false, however, records are replicated directly, as in Apache Kafka."))
    } else if is_saving {
        None
    } else if values.is_switched_off("remote.wal.adaptive.enable") {
        Some("Set remote.wal.adaptive.enable=true to avoid this loss by replicating directly.".to_owned())
    } else {
        Some("Adaptive replication avoids this loss by replicating directly, as Apache Kafka does.".to_owned())
    }
}

/// A broker rejects an invalid URL when it opens the store. The model would apply the default prices instead.
fn check_buckets(urls: &str) -> Result<(), UrlError> {
    if urls.is_empty() {
        return Ok(());
    }
    zones::split(urls)?.iter().try_for_each(|bucket| StorageUrl::parse(bucket.url).map(drop))
}

pub(super) fn run(args: &ModelArgs) -> Result<(), CliError> {
    // The lowest throughput at which the remote WAL saves money, in bytes per second.
    let mut break_even = None;
    let mut client_costs = Vec::new();
    let mut remedies = Vec::new();
    let mut one_replica = None;
    let mut added_latency = None;
    let mut values = None;
    let mut has_relays = false;
    let mut sizing = None;
    let (traffic, machine, prices) = if args.kip {
        (KIP_TRAFFIC, KIP_MACHINE, KIP_PRICES)
    } else {
        let wal_values = &*values.insert(args.settings.values()?);
        let wal = wal_config(wal_values)?;
        sizing = args.size(&wal)?;
        let (workload, machine) = args.broker(sizing.as_ref().map(Sizing::chosen), &wal.prices)?;
        let settings = wal.upload_settings();
        break_even = workload.break_even(&settings, &wal.prices);
        let clients @ Clients { zones, rack_aware_producers, .. } = args.clients();
        client_costs.extend(clients.costs(&workload, &wal.prices));
        has_relays = args.clients.relay || wal_values.is_switched_on("remote.wal.relay.enable");
        // With relays, rack-aware producers have little left to save.
        let rack_aware_producers = rack_aware_producers || has_relays;
        remedies = client_remedies(Clients { rack_aware_producers, ..clients }, &workload, &wal.prices);
        let leaders = args.clients.relay_leaders.unwrap_or(workload.cross_zone_followers.min(zones - 1));
        let relay = RelayEstimate::of(&workload, clients, leaders, &settings, &wal.prices);
        if has_relays {
            client_costs[0].remote_wal = (client_costs[0].direct - relay.avoided).max(0.0);
            client_costs
                .insert(1, LineItem { name: "relayed records in the bucket", direct: 0.0, remote_wal: relay.bucket });
        } else if break_even.is_some_and(|rate| workload.bytes_per_second >= rate) {
            // Below that rate, brokers replicate directly, and relays would send their records directly too.
            remedies.extend(describe_relay(relay));
        }
        if sizing.is_none() {
            remedies.extend(sizing::check_default_instance(&args.cluster_load(), machine.instance_hour));
        }
        one_replica = Some(OneReplicaSaving::of(&workload, clients, &settings, &machine, &wal.prices));
        let traffic = workload.traffic(&settings, &wal.prices);
        added_latency = Some(workload.added_latency(&traffic, &settings).as_millis());
        (traffic, machine, wal.prices)
    };
    let mut costs = estimate(&traffic, &machine, &prices);
    costs.lines.extend(client_costs);
    let total = costs.total();
    let (cut, cut_description) = describe_cut(traffic.cut);
    let line =
        |line: &LineItem| json!({ "name": line.name, "between_zones": line.direct, "through_bucket": line.remote_wal });
    let verdict = if total.remote_wal < total.direct { "saves" } else { "loses" };
    let value = json!({
        "verdict": verdict,
        "dollars_per_month": costs.lines.iter().map(line).collect::<Value>(),
        "total": line(&total),
        "remedies": remedies,
        "one_replica_saving": one_replica.map(|saving| json!({ "traffic": saving.traffic, "disks": saving.disks })),
        "saving_percent": costs.saving_percent(),
        "added_latency_ms": added_latency,
        "break_even_mib_per_second": break_even.map(|rate| rate / MIB),
        "object_mib": traffic.object_size / MIB,
        "object_cut": cut,
        "objects_per_second": traffic.objects,
        "puts_per_second": traffic.puts,
        "gets_per_second": traffic.gets,
        "written_bytes_per_second": traffic.written_bytes,
        "read_bytes_per_second": traffic.read_bytes,
        "prices": prices.source,
        "sizing": sizing.as_ref().map(Sizing::to_json),
    });
    print(args.output.format(), &value, || {
        let lines = costs.lines.iter().chain([&total]);
        let rows =
            lines.map(|line| row([&line.name, &format!("{:.2}", line.direct), &format!("{:.2}", line.remote_wal)]));
        let break_even = match break_even {
            _ if args.kip => String::new(),
            Some(_) if !prices.has_store_prices() => " The store has no prices, so its cost is not counted.".to_owned(),
            Some(rate) if has_relays => format!(" Without relays, it breaks even at {}/s.", format::bytes(rate)),
            Some(rate) => format!(" It breaks even at {}/s.", format::bytes(rate)),
            None => " With these settings, it does not save money at high throughput.".to_owned(),
        };
        let switches = values.and_then(|values| describe_switches(&values, verdict == "saves"));
        let switches = switches.map(|text| text + "\n").unwrap_or_default();
        let latency = added_latency.map(|ms| format!("With acks=all, producers wait at least {ms} ms longer.\n"));
        let latency = latency.unwrap_or_default();
        let relayed = if has_relays { " but not those for relayed records" } else { "" };
        let one_replica = one_replica.map(describe_one_replica);
        let remedies: String = remedies.iter().chain(&one_replica).map(|remedy| format::wrap("  - ", remedy)).collect();
        format!(
            "{}{}{remedies}\nThe remote WAL {verdict} {} per month ({:.1}% of the total).{break_even}\n\
             {latency}{switches}\
             The broker uploads {:.1} objects of {} per second; {cut_description}.\n\
             That takes {:.1} PUTs and {:.1} GETs per second, including hedged requests{relayed}.\n\
             Prices: {}\n",
            sizing.as_ref().map(Sizing::to_text).unwrap_or_default(),
            table_with_numbers(&["dollars per broker and month", "Apache Kafka", "remote WAL"], 1..3, rows),
            format::dollars((total.direct - total.remote_wal).abs()),
            costs.saving_percent().abs(),
            traffic.objects,
            format::bytes(traffic.object_size),
            traffic.puts,
            traffic.gets,
            printable(&prices.source),
        )
    })
}

/// Returns the setting that lowers each amount of the clients, and the option that models it.
fn client_remedies(clients: Clients, workload: &Workload, prices: &Prices) -> Vec<String> {
    let settings = [
        "Producers with partitioner.rack.aware=true and client.rack (Java client 4.4, records without a key)",
        "Consumers with client.rack, or with addresses in the brokers' client.zone.address.ranges,",
    ];
    let options = ["--rack-aware-producers", "--rack-aware-consumers"];
    let rack_aware = Clients { rack_aware_producers: true, rack_aware_consumers: true, ..clients };
    let costs = clients.costs(workload, prices).into_iter().zip(rack_aware.costs(workload, prices));
    let mut remedies = Vec::new();
    for ((cost, lower), (setting, option)) in costs.zip(settings.into_iter().zip(options)) {
        if lower.direct < cost.direct {
            let saving = format::dollars(cost.direct - lower.direct);
            remedies.push(format!("{setting} cost {saving} less, with Kafka too. Add {option} to see that."));
        }
    }
    remedies
}

/// Advises relays if they save money.
fn describe_relay(relay: RelayEstimate) -> Option<String> {
    (relay.saving() > 0.0).then(|| {
        format!(
            "With remote.wal.relay.enable=true, producers whose zone is known cost {} less, with or without keys, and \
             wait for one more trip through the bucket. Add --relay to see that.",
            format::dollars(relay.saving()),
        )
    })
}

fn describe_one_replica(OneReplicaSaving { traffic, disks }: OneReplicaSaving) -> String {
    let effect = if traffic < 0.0 { "more, because consumers must cross zones" } else { "less" };
    format!(
        "With one replica and remote.wal.ack=object, the remote WAL's total is {} {effect}. That also saves the \
         followers' disks, which cost {} and are not in the table.",
        format::dollars(traffic.abs()),
        format::dollars(disks),
    )
}

/// Returns the identifier and the explanation of a rule.
fn describe_cut(cut: ObjectCut) -> (&'static str, &'static str) {
    match cut {
        ObjectCut::Request => ("request", "each produce request becomes an object"),
        ObjectCut::Interval => ("interval", "each has the records of one upload interval"),
        ObjectCut::Size => ("size", "each is uploaded once it is full, which depends on the store"),
        ObjectCut::Concurrency => ("concurrency", "they grow while they wait for other uploads"),
        ObjectCut::PutLimit => ("put_limit", "they grow while they wait for the PUT limit or the budget"),
        ObjectCut::Full => ("full", "they cannot be larger"),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn setting_is_named_only_if_it_lowers_an_amount() {
        let matches = ModelArgs::augment_args(Command::new("model")).get_matches_from(["model"]);
        let args = ModelArgs::from_arg_matches(&matches).unwrap();
        let workload = args.workload.workload(3, StoreProfile::S3_EXPRESS).unwrap();
        let remedies = |zones, rack_aware_producers| {
            let clients = Clients { zones, rack_aware_producers, consumer_groups: 1, rack_aware_consumers: false };
            client_remedies(clients, &workload, &KIP_PRICES)
        };
        assert!(remedies(3, false)[0].contains("partitioner.rack.aware=true"));
        assert!(remedies(3, true)[0].starts_with("Consumers with client.rack"));
        assert!(remedies(1, false).is_empty());
    }

    #[test]
    fn one_zone_has_no_replication_across_zones() {
        let workload = |options: &[&str]| {
            let matches =
                ModelArgs::augment_args(Command::new("model")).get_matches_from([&["model"], options].concat());
            ModelArgs::from_arg_matches(&matches).unwrap().workload.workload(1, StoreProfile::S3_EXPRESS)
        };
        for (options, followers) in [(&[][..], 1), (&["--followers=2"], 2), (&["--same-zone-followers=2"], 3)] {
            let workload = workload(options).unwrap();
            assert_eq!((workload.followers, workload.cross_zone_followers), (followers, 0));
        }
    }

    #[test]
    fn switch_that_changes_the_outcome_is_named() {
        let describe = |key: &str, is_saving| {
            let (values, _) = ConfigValues::validate(&[(key.into(), "false".into())].into()).unwrap();
            describe_switches(&values, is_saving)
        };
        for key in ["remote.log.wal.storage.system.enable", "log.remote.wal.storage.enable"] {
            assert!(describe(key, true).unwrap().contains(key));
        }
        assert!(describe("remote.wal.adaptive.enable", false).unwrap().starts_with("Set remote.wal.adaptive.enable"));
        assert_eq!(describe("remote.wal.adaptive.enable", true), None);
        assert!(describe("auto.create.topics.enable", false).unwrap().starts_with("Adaptive replication avoids"));
    }
}
