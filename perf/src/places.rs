//! What every run needs to know of this machine: the binary, the jars, where logs lie, which ports, whether results are kept.

use std::path::PathBuf;

use clap::Args;

use crate::machine;

/// See the module.
#[derive(Args)]
pub(crate) struct Places {
    /// The binary under test [default: target/release/sakia]
    #[arg(long, value_name = "FILE")]
    sakia: Option<PathBuf>,
    /// Jars of Apache Kafka, fetched by Maven if missing [default: target/kafka-libs]
    #[arg(long, value_name = "FOLDER")]
    libs: Option<PathBuf>,
    /// Logs of all brokers, on the disk to be measured; taken away afterwards [default: below target]
    #[arg(long, value_name = "FOLDER")]
    data: Option<PathBuf>,
    /// Logs and bucket lie in memory (/dev/shm, Linux 6.6): shows what is left without the disk, which all processes share here
    #[arg(long, conflicts_with = "data")]
    in_memory: bool,
    /// First port; 3000 above it are used
    #[arg(long, default_value_t = 28_000, value_parser = clap::value_parser!(u16).range(1024..=60_000))]
    pub(crate) port_base: u16,
    /// Keeps no lines in perf/results
    #[arg(long)]
    forget: bool,
}

impl Places {
    pub(crate) fn sakia(&self) -> PathBuf {
        or(self.sakia.as_ref(), "release/sakia")
    }

    pub(crate) fn libs(&self) -> PathBuf {
        or(self.libs.as_ref(), "kafka-libs")
    }

    pub(crate) fn data(&self) -> PathBuf {
        if self.in_memory { in_memory("perf") } else { or(self.data.as_ref(), &format!("perf-{}", std::process::id())) }
    }

    /// Where lines of results are kept, if they are.
    pub(crate) fn results(&self) -> Option<PathBuf> {
        (!self.forget).then(machine::results)
    }
}

/// A folder that is taken away when dropped, if nothing is left in it.
pub(crate) struct Emptied(pub(crate) PathBuf);

impl Drop for Emptied {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// A folder of this run that no disk has.
pub(crate) fn in_memory(name: &str) -> PathBuf {
    PathBuf::from(format!("/dev/shm/sakia-{name}-{}", std::process::id()))
}

fn or(path: Option<&PathBuf>, below_target: &str) -> PathBuf {
    path.cloned().unwrap_or_else(|| machine::target().join(below_target))
}
