//! The standard Prometheus `process_*` metrics, read from `/proc` on each scrape, the version of the binary, and the
//! hardware.

use std::time::{SystemTime, UNIX_EPOCH};

use procfs::process::{LimitValue, Process};
use sakia_metrics::{Counter, Gauge, Gauges, Registry, Unit, declare_metrics, metric};

declare_metrics! {
    struct ProcessMetrics {
        /// Always 1. The label is the version of Sakia.
        build: Gauges = metric("sakia_build_info").labels(&["version"]),
        /// Always 1. The labels describe the machine.
        host: Gauges = metric("sakia_host_info").labels(&["cpu_model", "kernel"]),
        /// CPUs that the process could use when it started, within its affinity mask and its cgroup's quota.
        host_cpus: Gauge = metric("sakia_host_cpus"),
        /// Memory that the process could use when it started, within its cgroup's limit.
        host_memory: Gauge = metric("sakia_host_memory_bytes"),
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
    set(&metrics.start_time, started.as_secs());
    metrics.host.with(&[&sakia_io::host::cpu_model(), &sakia_io::host::kernel_release()]).set(1);
    let host = sakia_cli::host::detect();
    set(&metrics.host_cpus, host.cpus);
    set(&metrics.host_memory, host.memory_bytes);
    registry.before_scrape(move || metrics.read());
}

impl ProcessMetrics {
    /// Updates the metrics. A value that cannot be read stays unchanged.
    fn read(&self) {
        let Ok(process) = Process::myself() else { return };
        if let Ok(stat) = process.stat() {
            let micros = (stat.utime + stat.stime) * 1_000_000 / procfs::ticks_per_second();
            self.cpu.add(micros.saturating_sub(self.cpu.value()));
            set(&self.virtual_memory, stat.vsize);
            set(&self.threads, stat.num_threads);
        }
        if let Ok(memory) = process.statm() {
            set(&self.resident, memory.resident * procfs::page_size());
        }
        if let Ok(io) = process.io() {
            set(&self.disk_read, io.read_bytes);
            set(&self.disk_written, io.write_bytes);
        }
        if let Ok(files) = process.fd_count() {
            // `process` holds a descriptor of its own.
            set(&self.files, files.saturating_sub(1));
        }
        if let Ok(LimitValue::Value(files_max)) = process.limits().map(|limits| limits.max_open_files.soft_limit) {
            set(&self.files_max, files_max);
        }
    }
}

fn set(gauge: &Gauge, value: impl TryInto<i64>) {
    gauge.set(value.try_into().unwrap_or(i64::MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(value("sakia_host_cpus") >= 1.0 && value("sakia_host_memory_bytes") > 1e8, "{page}");
        assert!(value("process_max_fds") >= value("process_open_fds"), "{page}");
        assert!(value("process_start_time_seconds") > 1.7e9, "{page}");
        assert!(value("process_threads") >= 1.0 && value("process_cpu_seconds_total") < 1e6, "{page}");
        assert!(value("kafka_server_kafkaserver_linux_disk_write_bytes") >= 0.0, "{page}");
    }
}
