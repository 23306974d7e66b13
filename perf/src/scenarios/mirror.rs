//! The `mirror` scenario: compares the CPU time that `sakia mirror` and MirrorMaker 2 need to copy from Apache Kafka.
//!
//! Both copy the same topics to a Sakia broker of their own, one after the other. Each topic is complete before its
//! copy begins. The first one is not measured, so that MirrorMaker has started and its JIT compiler has done its work.

use std::process::Command;
use std::time::{Duration, Instant};

use sakia_bench::error::BenchError;
use sakia_client::{ClusterClient, PartitionOffsets};
use sakia_protocol::list_offsets::LATEST;

use crate::cluster::{Cluster, ClusterSpec, KafkaJars, Product, sakia_command};
use crate::cpu::{CpuSets, process_seconds};
use crate::options::Options;
use crate::process::{Process, wait_until, write_file};
use crate::results::Target::AtLeast;
use crate::runner::{measure, workload};

/// MirrorMaker's workers form a group in the target, which has one broker.
const CONFIGS: &[&str] = &["offsets.topic.replication.factor=1"];

pub(crate) fn run(options: &Options) -> Result<(), BenchError> {
    let start = |product| Cluster::start(&ClusterSpec::without_bucket(product, 1, CONFIGS), options);
    let mut source = start(Product::Kafka)?;
    let load = workload("mirror-fill", options)?;
    let topics = [(); 2].map(|()| source.create_topic_for(&load, &[]));
    let topics = topics.into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut copiers = Vec::new();
    for (name, command) in [("sakia mirror", sakia_mirror as CommandBuilder), ("MirrorMaker 2", mirror_maker)] {
        let target = start(Product::Sakia)?;
        let process = Process::start(
            &command(&source, &target, options)?,
            &CpuSets::detect()?.all,
            target.dir().join("copier.log"),
        )?;
        copiers.push(Copier { name, process, target });
    }
    let mut rates = Vec::new();
    for topic in &topics {
        copiers.iter_mut().try_for_each(|copier| copier.process.signal("STOP"))?;
        measure(&mut source, "fill", &load, topic)?;
        source.settle()?;
        rates = copiers.iter_mut().map(|copier| copier.copy(&source, &topic.name)).collect::<Result<_, _>>()?;
    }
    let [mirror, mirror_maker] = rates[..] else { unreachable!("there are two copiers") };
    AtLeast(3.0).print("Bytes per CPU second of the tool, relative to MirrorMaker", mirror.0 / mirror_maker.0, "");
    AtLeast(3.0).print("The same with the CPU time of both brokers", mirror.1 / mirror_maker.1, "");
    Ok(())
}

type CommandBuilder = fn(&Cluster, &Cluster, &Options) -> Result<Command, BenchError>;

struct Copier {
    name: &'static str,
    process: Process,
    target: Cluster,
}

impl Copier {
    /// Lets the process run until it has copied a topic. Returns the MB per CPU second of the process alone, and
    /// together with the brokers.
    fn copy(&mut self, source: &Cluster, topic: &str) -> Result<(f64, f64), BenchError> {
        let ends = end_offsets(source, topic);
        let cpu_seconds = |copier: &Self| {
            (process_seconds(copier.process.id()), source.broker_cpu_seconds() + copier.target.broker_cpu_seconds())
        };
        let before = cpu_seconds(self);
        let started = Instant::now();
        self.process.signal("CONT")?;
        wait_until("the topic is copied", || {
            self.process.check_running()?;
            Ok(ends.is_some() && end_offsets(&self.target, topic) == ends)
        })?;
        self.process.signal("STOP")?;
        let after = cpu_seconds(self);
        let (tool, brokers) = (after.0 - before.0, after.1 - before.1);
        let size = source.segment_megabytes(topic);
        println!(
            "{}: {size:.0} MB in {:.1?}, with {tool:.2} CPU seconds in the tool and {brokers:.2} in the brokers",
            self.name,
            started.elapsed()
        );
        self.target.settle()?;
        Ok((size / tool, size / (tool + brokers)))
    }
}

/// Returns `None` if the topic does not exist yet.
fn end_offsets(cluster: &Cluster, topic: &str) -> Option<PartitionOffsets> {
    let mut client = ClusterClient::connect(&cluster.bootstrap(), Duration::ZERO).ok()?;
    client.topic_offsets(&[topic.to_owned()], LATEST).ok()
}

fn address(cluster: &Cluster) -> String {
    cluster.bootstrap().addresses[0].to_string()
}

fn sakia_mirror(source: &Cluster, target: &Cluster, options: &Options) -> Result<Command, BenchError> {
    sakia_command(&options.sakia(), &["mirror", "run", "--source", &address(source), "-b", &address(target)])
}

/// MirrorMaker gets large batches, and neither copies groups nor uses transactions, all of which saves it CPU time.
fn mirror_maker(source: &Cluster, target: &Cluster, options: &Options) -> Result<Command, BenchError> {
    let mut properties = format!(
        "clusters=source,target\n\
         source.bootstrap.servers={}\n\
         target.bootstrap.servers={}\n\
         source->target.enabled=true\n\
         replication.policy.class=org.apache.kafka.connect.mirror.IdentityReplicationPolicy\n\
         offset-syncs.topic.location=target\n\
         emit.heartbeats.enabled=false\n\
         emit.checkpoints.enabled=false\n\
         sync.topic.acls.enabled=false\n\
         target.producer.batch.size=524288\n\
         target.plugin.discovery=service_load\n\
         replication.factor=1\n",
        address(source),
        address(target)
    );
    for topic in ["offset-syncs.topic", "config.storage", "offset.storage", "status.storage"] {
        properties += &format!("{topic}.replication.factor=1\n");
    }
    let path = target.dir().join("mirror-maker.properties");
    write_file(&path, properties)?;
    let mut command = KafkaJars::find_or_download_connect(&options.libs())?.server();
    command.arg("org.apache.kafka.connect.mirror.MirrorMaker").arg(path).args(["--clusters", "target"]);
    Ok(command)
}
