//! Starts an Apache Kafka cluster of two brokers and one KRaft controller, with the heap size and garbage collector of
//! Kafka's own start scripts.
//!
//! The configs that affect the comparison match `sakia dev`: two replicas, `min.insync.replicas=1`, no fsync on the
//! produce path, and rack-aware fetching from followers. Everything else has Kafka's default value.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;

use super::{Cluster, DirGuard, loopback};
use crate::error::BenchError;
use crate::machine;
use crate::process::{Process, StopMode, output_of};

const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);
const FORMAT_TIMEOUT: Duration = Duration::from_secs(60);

/// The JVM options of `kafka-server-start.sh` and `kafka-run-class.sh`.
const JVM_OPTIONS: [&str; 7] = [
    "-Xmx1G",
    "-Xms1G",
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
];

/// The node ID, role and port offset of each node.
const NODES: [(u16, &str, u16); 3] = [(1, "broker", 92), (2, "broker", 192), (3, "controller", 93)];

/// Downloads the jars listed in the integration tests' `pom.xml` into `libs` with Maven, unless they are already there.
pub(crate) fn ensure_kafka_jars(libs: &Path) -> Result<(), BenchError> {
    let is_present = fs::read_dir(libs).is_ok_and(|entries| {
        entries.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with("kafka_2.13-"))
    });
    if is_present {
        return Ok(());
    }
    fs::create_dir_all(libs).map_err(|error| BenchError::with_context(libs.display(), error))?;
    let pom = machine::repository().join("tools/sakia/tests/java/pom.xml");
    let args = [
        "mvn".to_owned(),
        "-B".to_owned(),
        "-q".to_owned(),
        "-f".to_owned(),
        pom.display().to_string(),
        "dependency:copy-dependencies".to_owned(),
        format!("-DoutputDirectory={}", libs.display()),
    ];
    output_of(&args, DOWNLOAD_TIMEOUT).map(|_| ())
}

/// Formats the log directories, starts one JVM per node and waits until both brokers are ready.
pub(super) fn start(libs: &Path, dir: &Path, port_base: u16) -> Result<Cluster, BenchError> {
    fs::create_dir_all(dir).map_err(|error| BenchError::with_context(dir.display(), error))?;
    let guard = DirGuard(dir.to_owned());
    let setup = KafkaSetup { libs, dir, port_base };
    let cluster_id = output_of(&setup.java(&["kafka.tools.StorageTool", "random-uuid"]), FORMAT_TIMEOUT)?;
    for (node, role, port) in NODES {
        setup.format(node, role, port, cluster_id.trim())?;
    }
    let mut processes = Vec::new();
    let mut pids = BTreeMap::new();
    for (node, role, _) in NODES {
        let name = format!("{role} {node}");
        let properties = setup.properties(node).display().to_string();
        let mut args = setup.java(&["kafka.Kafka", &properties]);
        args.splice(1..1, JVM_OPTIONS.map(str::to_owned));
        let output = dir.join(format!("{node}.log"));
        let process = Process::start(&format!("Kafka {name}"), &args, &output, StopMode::Kill)?;
        pids.insert(name, process.id());
        processes.push(process);
    }
    let brokers = [loopback(port_base + 92), loopback(port_base + 192)];
    let description = json!({ "version": "4.3.1", "jvm": JVM_OPTIONS.join(" ") });
    let mut cluster = Cluster {
        processes,
        dir: guard,
        bucket_dir: None,
        logs: &["."],
        pids,
        bootstrap: brokers[0],
        metrics_endpoints: Vec::new(),
        description,
    };
    cluster.wait_until_ready(&brokers)?;
    Ok(cluster)
}

struct KafkaSetup<'a> {
    libs: &'a Path,
    dir: &'a Path,
    port_base: u16,
}

impl KafkaSetup<'_> {
    /// Builds a `java` command with Kafka's jars on the class path. Log messages go to standard error, so that standard
    /// output can be parsed.
    fn java(&self, args: &[&str]) -> Vec<String> {
        let log = machine::repository().join("tools/sakia/tests/java/log4j2.xml");
        let mut command = vec!["java".to_owned(), format!("-Dlog4j2.configurationFile={}", log.display())];
        command.extend(["-cp".to_owned(), format!("{}/*", self.libs.display())]);
        command.extend(args.iter().map(|arg| (*arg).to_owned()));
        command
    }

    fn properties(&self, node: u16) -> PathBuf {
        self.dir.join(format!("{node}.properties"))
    }

    fn format(&self, node: u16, role: &str, port: u16, cluster_id: &str) -> Result<(), BenchError> {
        let base = self.port_base;
        let listener = match role {
            "controller" => format!("listeners=CONTROLLER://127.0.0.1:{}\n", base + port),
            _ => format!("listeners=PLAINTEXT://127.0.0.1:{}\nbroker.rack=az{node}\n", base + port),
        };
        let text = format!(
            "process.roles={role}\n\
             node.id={node}\n\
             controller.quorum.voters=3@127.0.0.1:{controller}\n\
             controller.listener.names=CONTROLLER\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\n\
             {listener}\
             log.dirs={log_dir}\n\
             offsets.topic.replication.factor=2\n\
             min.insync.replicas=1\n\
             replica.selector.class=org.apache.kafka.common.replica.RackAwareReplicaSelector\n\
             group.initial.rebalance.delay.ms=0\n",
            controller = base + 93,
            log_dir = self.dir.join(format!("data-{node}")).display(),
        );
        let path = self.properties(node);
        fs::write(&path, text).map_err(|error| BenchError::with_context(path.display(), error))?;
        let path = path.display().to_string();
        let args = self.java(&["kafka.tools.StorageTool", "format", "-t", cluster_id, "-c", &path]);
        output_of(&args, FORMAT_TIMEOUT).map(|_| ())
    }
}
