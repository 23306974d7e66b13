//! Command-line options that all scenarios share: file locations, ports and whether results are saved.

use std::path::PathBuf;

use clap::Args;

use crate::machine;

/// Options that all scenarios share.
#[derive(Args)]
pub(crate) struct CommonOptions {
    /// Path of the binary under test [default: target/release/sakia]
    #[arg(long, value_name = "FILE")]
    sakia: Option<PathBuf>,
    /// Directory of the Apache Kafka jars, which Maven downloads if they are missing [default: target/kafka-libs]
    #[arg(long, value_name = "DIR")]
    libs: Option<PathBuf>,
    /// Data directory on the disk to measure; deleted after the run [default: a directory under target]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Keep all data in /dev/shm, to exclude the disk that all processes share (requires Linux 6.6)
    #[arg(long, conflicts_with = "data")]
    in_memory: bool,
    /// First port of the range of 3000 ports that the clusters use
    #[arg(long, default_value_t = 28_000, value_parser = clap::value_parser!(u16).range(1024..=60_000))]
    pub(crate) port_base: u16,
    /// Do not save the results in perf/results
    #[arg(long)]
    no_save: bool,
}

impl CommonOptions {
    pub(crate) fn sakia(&self) -> PathBuf {
        path_or_default(self.sakia.as_ref(), "release/sakia")
    }

    pub(crate) fn libs(&self) -> PathBuf {
        path_or_default(self.libs.as_ref(), "kafka-libs")
    }

    pub(crate) fn data(&self) -> PathBuf {
        if self.in_memory {
            in_memory("perf")
        } else {
            path_or_default(self.data.as_ref(), &format!("perf-{}", std::process::id()))
        }
    }

    /// Returns the directory in which to save results, or `None` with `--no-save`.
    pub(crate) fn results_dir(&self) -> Option<PathBuf> {
        (!self.no_save).then(machine::results_dir)
    }
}

/// Removes a directory when dropped, provided that it is empty.
pub(crate) struct EmptyDirGuard(pub(crate) PathBuf);

impl Drop for EmptyDirGuard {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// Returns a path in `/dev/shm` that is unique to this process.
pub(crate) fn in_memory(name: &str) -> PathBuf {
    PathBuf::from(format!("/dev/shm/sakia-{name}-{}", std::process::id()))
}

fn path_or_default(path: Option<&PathBuf>, default_in_target: &str) -> PathBuf {
    path.cloned().unwrap_or_else(|| machine::target_dir().join(default_in_target))
}
