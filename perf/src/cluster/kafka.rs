//! Finds Apache Kafka's jars and builds the commands that run it, with the JVM options of its own start scripts.

use std::path::{Path, PathBuf};
use std::process::Command;

use sakia_bench::error::BenchError;

use crate::options::repository;
use crate::process::{list_dir, output_of};

/// The JVM options of `kafka-server-start.sh` and `kafka-run-class.sh`.
const JVM_OPTIONS: [&str; 8] = [
    "-Xmx1G",
    "-Xms1G",
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
];
/// What precedes the version in the name of the main jar.
const JAR_PREFIX: &str = "kafka_2.13-";
const CLUSTER_ID: &str = "c2FraWEtcGVyZi1rYWZrYQ";

/// The configs that differ from Kafka's defaults.
///
/// The first two free the disk space of a deleted topic promptly. The delay is also the interval at which Kafka looks
/// for such topics, so a much shorter one would cost it CPU time.
///
/// The third stops an idle controller from syncing its log twice a second. Each sync flushes the cache of the whole
/// drive, which would stall the brokers' writes.
pub(super) const CONFIGS: &str =
    "log.initial.task.delay.ms=0\nlog.segment.delete.delay.ms=100\nmetadata.max.idle.interval.ms=0\n";

pub(super) struct KafkaJars {
    dir: PathBuf,
    pub(super) version: String,
}

impl KafkaJars {
    /// Uses the jars in `dir`. If there are none, Maven first downloads those that the integration tests use.
    pub(super) fn find_or_download(dir: PathBuf) -> Result<Self, BenchError> {
        if jar_version(&dir).is_none() {
            println!("downloading Apache Kafka to {}", dir.display());
            let pom = repository().join("tools/system-tests/java/pom.xml");
            let output = std::path::absolute(&dir).unwrap_or_else(|_| dir.clone());
            let output = format!("-DoutputDirectory={}", output.display());
            output_of(Command::new("mvn").args(["-B", "-q", "dependency:copy-dependencies", &output, "-f"]).arg(pom))?;
        }
        let version = jar_version(&dir)
            .ok_or_else(|| BenchError::new(format!("{} does not contain {JAR_PREFIX}*.jar", dir.display())))?;
        Ok(Self { dir, version })
    }

    /// Formats the log directory of a node, and returns the command that runs it.
    pub(super) fn prepare_node(&self, properties: &Path) -> Result<Command, BenchError> {
        output_of(self.java().args(["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c"]).arg(properties))?;
        let mut command = self.java();
        command.args(JVM_OPTIONS).arg("kafka.Kafka").arg(properties);
        Ok(command)
    }

    /// Returns a `java` command with the jars on its class path.
    fn java(&self) -> Command {
        let log_config = repository().join("tools/system-tests/java/log4j2.xml");
        let mut command = Command::new("java");
        command.arg(format!("-Dlog4j2.configurationFile={}", log_config.display())).arg("-cp").arg(self.dir.join("*"));
        command
    }
}

fn jar_version(dir: &Path) -> Option<String> {
    list_dir(dir)
        .find_map(|jar| Some(jar.file_name()?.to_str()?.strip_prefix(JAR_PREFIX)?.strip_suffix(".jar")?.to_owned()))
}
