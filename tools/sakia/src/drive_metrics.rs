//! The kernel's statistics of the block device of each log directory, read from `/sys` on each scrape.
//!
//! The kernel counts them anyway, so they cost the data path nothing. They are in its memory, so a drive that hangs
//! does not delay a scrape. Only the lookup of the devices at startup touches the file systems.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use sakia_metrics::{Counters, Gauges, Registry, Unit, declare_metrics, metric};
use tracing::info;

/// The unit of the kernel's statistics, whatever the sector size of the device.
const SECTOR_BYTES: u64 = 512;

/// The positions in a device's `stat` file, which Linux describes in `Documentation/block/stat.rst`. Reads and writes
/// each have four fields: requests, merges, sectors and milliseconds.
const OPERATION_FIELDS: [(&str, usize); 2] = [("read", 0), ("write", 4)];
const IN_FLIGHT_FIELD: usize = 8;

const LABELS: &[&str] = &["log_dir", "device", "operation"];

declare_metrics! {
    struct DriveMetrics {
        /// Requests to `read` or `write` that the log directory's block device has completed, for all processes.
        requests: Counters = metric("sakia_drive_requests_total").labels(LABELS),
        /// Bytes that the log directory's block device has transferred.
        bytes: Counters = metric("sakia_drive_bytes_total").labels(LABELS),
        /// The total latency of the completed requests, including their time in the kernel's queue.
        time: Counters = metric("sakia_drive_request_seconds_total").labels(LABELS).unit(Unit::Thousandth),
        /// Requests that the log directory's block device has not completed yet.
        in_flight: Gauges = metric("sakia_drive_requests_in_flight").labels(&["log_dir", "device"]),
    }
}

struct Drive {
    log_dir: String,
    /// The kernel's name for the device, such as `nvme1n1`.
    device: String,
    stat_file: PathBuf,
}

impl Drive {
    /// Returns `None` if the file system has no single block device, as with tmpfs, NFS, ZFS, Btrfs and overlays.
    fn of(log_dir: &Path) -> Option<Self> {
        let (major, minor) = split_device_number(fs::metadata(log_dir).ok()?.dev());
        let dir = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
        let device = dir.file_name()?.to_string_lossy().into_owned();
        Some(Self { log_dir: log_dir.to_string_lossy().into_owned(), device, stat_file: dir.join("stat") })
    }
}

/// Returns the major and the minor number. Linux stores the 12 bits of the first between the 20 of the second.
fn split_device_number(device: u64) -> (u64, u64) {
    ((device >> 8) & 0xfff, (device & 0xff) | ((device >> 12) & 0xf_ff00))
}

pub(crate) fn register(registry: &Registry, log_dirs: &[PathBuf]) {
    let metrics = DriveMetrics::new(registry);
    let mut drives = Vec::new();
    for log_dir in log_dirs {
        match Drive::of(log_dir) {
            Some(drive) => drives.push(drive),
            None => info!(log_dir = %log_dir.display(), "found no block device; the directory has no drive metrics"),
        }
    }
    registry.before_scrape(move || {
        for drive in &drives {
            metrics.update(drive, &fs::read_to_string(&drive.stat_file).unwrap_or_default());
        }
    });
}

impl DriveMetrics {
    /// `stat` is incomplete after the device has been removed. It then keeps its counters, but has nothing in flight.
    fn update(&self, drive: &Drive, stat: &str) {
        let fields: Vec<u64> = stat.split_whitespace().map_while(|field| field.parse().ok()).collect();
        let Some(&in_flight) = fields.get(IN_FLIGHT_FIELD) else {
            self.in_flight.remove(&[&drive.log_dir, &drive.device]);
            return;
        };
        self.in_flight.with(&[&drive.log_dir, &drive.device]).set(i64::try_from(in_flight).unwrap_or(i64::MAX));
        for (operation, first) in OPERATION_FIELDS {
            let labels = [&drive.log_dir, &drive.device, operation];
            for (family, total) in [
                (&self.requests, fields[first]),
                (&self.bytes, fields[first + 2].saturating_mul(SECTOR_BYTES)),
                (&self.time, fields[first + 3]),
            ] {
                // The milliseconds wrap at 32 bits. Prometheus treats a series that starts again as a counter reset.
                if total < family.with(&labels).value() {
                    family.remove(&labels);
                }
                let counter = family.with(&labels);
                counter.add(total.saturating_sub(counter.value()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_minor_numbers_are_decoded() {
        assert_eq!(split_device_number(0xfe00), (254, 0));
        assert_eq!(split_device_number(0x11_032c), (259, 300));
    }

    #[test]
    fn file_system_without_a_block_device_has_no_drive() {
        assert!(Drive::of(Path::new("/proc")).is_none());
    }

    #[test]
    fn counters_follow_the_kernel_through_a_wrap_and_outlast_the_device() {
        let registry = Registry::new();
        let metrics = DriveMetrics::new(&registry);
        let drive = Drive { log_dir: "/data".to_owned(), device: "sda".to_owned(), stat_file: PathBuf::new() };
        for stat in ["  1 0 2 3  10 0 20 4294967000  0 0 0\n", "  4 9 6 500  11 9 24 1500  7 0 0\n"] {
            metrics.update(&drive, stat);
        }
        let values = |family: &str| {
            let mut page = String::new();
            registry.render(&mut page);
            Vec::from_iter(sakia_metrics::samples(&page).filter(|it| it.family == family).map(|it| it.value))
        };
        assert_eq!(values("sakia_drive_requests_in_flight"), [7.0]);
        metrics.update(&drive, "");
        assert_eq!(values("sakia_drive_requests_total"), [4.0, 11.0]);
        assert_eq!(values("sakia_drive_bytes_total"), [3072.0, 12288.0]);
        assert_eq!(values("sakia_drive_request_seconds_total"), [0.5, 1.5]);
        assert!(values("sakia_drive_requests_in_flight").is_empty());
    }
}
