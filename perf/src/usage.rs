//! Reads the CPU time and resident memory of processes and threads from `/proc`.

use std::fs;
use std::process::Command;

use crate::error::BenchError;

/// The cumulative CPU time and current memory use of a process or thread.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Usage {
    /// CPU time spent in user mode.
    pub(crate) user_seconds: f64,
    /// CPU time spent in kernel mode.
    pub(crate) system_seconds: f64,
    /// Resident set size.
    pub(crate) resident_mib: f64,
}

impl Usage {
    pub(crate) fn cpu_seconds(self) -> f64 {
        self.user_seconds + self.system_seconds
    }

    /// Returns the CPU time used since `earlier`, with the current resident set size.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            user_seconds: self.user_seconds - earlier.user_seconds,
            system_seconds: self.system_seconds - earlier.system_seconds,
            resident_mib: self.resident_mib,
        }
    }
}

/// Reads [`Usage`] from `/proc`, converting clock ticks to seconds and pages to MiB.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UsageMeter {
    ticks_per_second: f64,
    page_mib: f64,
}

impl UsageMeter {
    pub(crate) fn new() -> Result<Self, BenchError> {
        Ok(Self { ticks_per_second: getconf("CLK_TCK")?, page_mib: getconf("PAGESIZE")? / f64::from(1 << 20) })
    }

    /// Returns the usage of all threads of the process `pid` together.
    pub(crate) fn read(self, pid: u32) -> Result<Usage, BenchError> {
        let path = format!("/proc/{pid}/stat");
        let text = fs::read_to_string(&path).map_err(|error| BenchError::with_context(&path, error))?;
        self.parse(&text).ok_or_else(|| BenchError::new(format!("failed to parse {path}: {text}")))
    }

    /// Returns the name and usage of each thread of the process `pid`. Threads that exit during the call are omitted.
    pub(crate) fn threads(self, pid: u32) -> Result<Vec<(String, Usage)>, BenchError> {
        let dir = format!("/proc/{pid}/task");
        let tasks = fs::read_dir(&dir).map_err(|error| BenchError::with_context(&dir, error))?;
        let thread = |task: std::io::Result<fs::DirEntry>| {
            let path = task.ok()?.path();
            let name = fs::read_to_string(path.join("comm")).ok()?.trim().to_owned();
            Some((name, self.parse(&fs::read_to_string(path.join("stat")).ok()?)?))
        };
        Ok(tasks.filter_map(thread).collect())
    }

    /// Parses a `stat` file. The command name can contain any character, so fields are counted from its closing
    /// parenthesis: `utime` is the 12th, `stime` the 13th and `rss` (in pages) the 22nd.
    fn parse(self, stat: &str) -> Option<Usage> {
        let (_, rest) = stat.rsplit_once(')')?;
        let field = |number: usize| rest.split_ascii_whitespace().nth(number)?.parse::<f64>().ok();
        Some(Usage {
            user_seconds: field(11)? / self.ticks_per_second,
            system_seconds: field(12)? / self.ticks_per_second,
            resident_mib: field(21)? * self.page_mib,
        })
    }
}

fn getconf(name: &str) -> Result<f64, BenchError> {
    let output =
        Command::new("getconf").arg(name).output().map_err(|error| BenchError::with_context("getconf", error))?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    text.parse()
        .map_err(|error| BenchError::with_context(format!("unexpected output of getconf {name}: {text}"), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_parentheses_in_command_name() {
        let meter = UsageMeter { ticks_per_second: 100.0, page_mib: 4096.0 / 1_048_576.0 };
        let stat =
            "77 (a) b (c)) S 1 77 77 0 -1 4194560 1 2 3 4 150 50 7 8 20 0 9 0 12345 999424 256 18446744073709551615";
        let usage = meter.parse(stat).unwrap();
        assert_eq!(usage, Usage { user_seconds: 1.5, system_seconds: 0.5, resident_mib: 1.0 });
        assert!(meter.parse("77 (a) S 1").is_none());
    }

    #[test]
    fn measures_cpu_time_of_current_process() {
        let meter = UsageMeter::new().unwrap();
        let before = meter.read(std::process::id()).unwrap();
        let mut sum = 0u64;
        while meter.read(std::process::id()).unwrap().since(before).cpu_seconds() < 0.05 {
            sum = (0..100_000u64).fold(sum, |sum, n| std::hint::black_box(sum ^ n));
        }
        assert!(meter.read(std::process::id()).unwrap().resident_mib > 0.0);
    }
}
