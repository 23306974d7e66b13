//! The command line options that all scenarios share, and the locations that they default to.

use std::path::{Path, PathBuf};

use clap::Args;

/// The options that all scenarios share.
#[derive(Args, Clone)]
#[command(next_help_heading = "Common options")]
pub(crate) struct Options {
    /// Run briefly, to check that the scenario works; the figures are not meaningful
    #[arg(long, global = true)]
    pub(crate) quick: bool,
    /// The binary under test [default: target/release/sakia]
    #[arg(long, global = true, value_name = "FILE")]
    sakia: Option<PathBuf>,
    /// Directory of the Apache Kafka jars, which Maven downloads if they are missing [default: target/kafka-libs]
    #[arg(long, global = true, value_name = "DIR")]
    libs: Option<PathBuf>,
    /// Directory on the disk to measure, below which the brokers keep their data during the run [default: target]
    #[arg(long, global = true, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Directory for the results, which replace earlier ones [default: perf/results for a complete comparison,
    /// otherwise target/perf/SCENARIO]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) output: Option<PathBuf>,
    /// Only print the results
    #[arg(long, global = true, conflicts_with = "output")]
    pub(crate) no_save: bool,
}

impl Options {
    pub(crate) fn sakia(&self) -> PathBuf {
        self.sakia.clone().unwrap_or_else(|| target_dir().join("release/sakia"))
    }

    pub(crate) fn libs(&self) -> PathBuf {
        self.libs.clone().unwrap_or_else(|| target_dir().join("kafka-libs"))
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.data.clone().unwrap_or_else(target_dir)
    }

    pub(crate) fn full_or_quick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }
}

pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is inside the repository")
}

pub(crate) fn target_dir() -> PathBuf {
    repository().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}
