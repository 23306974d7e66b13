//! The standard Prometheus `process_*` metrics, read from `/proc` on each scrape, and the version of the binary.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use sakia_bench::cpu_time::ProcessTimes;
use sakia_cli::host::labeled_number;
use sakia_metrics::{Counter, Gauge, Gauges, Registry, Unit, declare_metrics, metric};

declare_metrics! {
    struct ProcessMetrics {
        /// Always 1. The label is the version of Sakia.
        build: Gauges = metric("sakia_build_info").labels(&["version"]),
        /// Start time of the process, in seconds since the Unix epoch.
        start_time: Gauge = metric("process_start_time_seconds"),
        /// User and system CPU time of the process.
        cpu: Counter = metric("process_cpu_seconds_total").unit(Unit::Millionth),
        /// Resident memory of the process.
        resident: Gauge = metric("process_resident_memory_bytes"),
        /// Virtual memory of the process.
        virtual_memory: Gauge = metric("process_virtual_memory_bytes"),
        /// Number of open file descriptors.
        files: Gauge = metric("process_open_fds"),
        /// Maximum number of open file descriptors.
        files_max: Gauge = metric("process_max_fds"),
        /// Number of threads in the process.
        threads: Gauge = metric("process_threads"),
        /// Bytes that the process has read from storage devices.
        disk_read: Gauge = metric("kafka_server_kafkaserver_linux_disk_read_bytes")
            .kafka("kafka.server:type=KafkaServer,name=linux-disk-read-bytes"),
        /// Bytes that the process has written to storage devices.
        disk_written: Gauge = metric("kafka_server_kafkaserver_linux_disk_write_bytes")
            .kafka("kafka.server:type=KafkaServer,name=linux-disk-write-bytes"),
    }
}

pub fn register(registry: &Registry) {
    sakia_cli::io_driver::register_metric(registry);
    let metrics = ProcessMetrics::new(registry);
    metrics.build.with(&[env!("CARGO_PKG_VERSION")]).set(1);
    let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    metrics.start_time.set(i64::try_from(started.as_secs()).unwrap_or(i64::MAX));
    registry.before_scrape(move || metrics.read());
}

impl ProcessMetrics {
    /// Updates the metrics. A value that cannot be read stays unchanged.
    fn read(&self) {
        let text = |name: &str| fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
        if let Some(times) = ProcessTimes::read("self") {
            let micros = u64::try_from(times.own.as_micros()).unwrap_or(u64::MAX);
            self.cpu.add(micros.saturating_sub(self.cpu.value()));
        }
        let status = text("status");
        let io = text("io");
        for (gauge, text, label, unit) in [
            (&self.resident, &status, "VmRSS:", 1024),
            (&self.virtual_memory, &status, "VmSize:", 1024),
            (&self.threads, &status, "Threads:", 1),
            (&self.disk_read, &io, "read_bytes:", 1),
            (&self.disk_written, &io, "write_bytes:", 1),
        ] {
            if let Some(value) = labeled_number::<i64>(text, label) {
                gauge.set(value * unit);
            }
        }
        if let Ok(files) = fs::read_dir("/proc/self/fd") {
            // Do not count the descriptor that this listing uses.
            self.files.set(i64::try_from(files.count()).unwrap_or(i64::MAX) - 1);
        }
        // The first number is the soft limit.
        if let Some(files_max) = labeled_number(&text("limits"), "Max open files") {
            self.files_max.set(files_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_must_match_exactly() {
        let io = "rchar: 9\nread_bytes: 0\nwrite_bytes: 4096\ncancelled_write_bytes: 7\n";
        assert_eq!(
            ["write_bytes:", "bytes:", "write:"].map(|label| labeled_number(io, label)),
            [Some(4096), None, None]
        );
    }

    #[test]
    fn open_file_limit_is_the_soft_limit() {
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax processes  7  7  processes\nMax open files  1024  524288  files\n";
        assert_eq!(labeled_number(limits, "Max open files"), Some(1024));
        assert_eq!(labeled_number::<i64>("Max open files  unlimited  unlimited  files\n", "Max open files"), None);
    }

    #[test]
    fn scrape_reports_plausible_values() {
        let registry = Registry::new();
        register(&registry);
        let mut page = String::new();
        registry.render(&mut page);
        let value = |name: &str| {
            let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
            line.parse::<f64>().unwrap()
        };
        assert!(value("process_resident_memory_bytes") > 1e5 && value("process_open_fds") >= 3.0, "{page}");
        assert_eq!(sakia_client::metrics::version_in(&page).as_deref(), Some(env!("CARGO_PKG_VERSION")));
        assert!(value("process_max_fds") >= value("process_open_fds"), "{page}");
        assert!(value("process_start_time_seconds") > 1.7e9, "{page}");
        assert!(value("process_threads") >= 1.0 && value("process_cpu_seconds_total") < 1e6, "{page}");
        assert!(value("kafka_server_kafkaserver_linux_disk_write_bytes") >= 0.0, "{page}");
    }
}
