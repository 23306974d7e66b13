//! What the parts of a workload cost on one host. A calibration writes it, and the sizing of a cluster reads it.
//!
//! The CPU time of a batch is measured for a few sizes, with few and with many partitions. In between, it is linear in
//! the size and in the logarithm of the partitions per CPU. All bytes are those of batches as producers send them.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::error::BenchError;
use crate::result::MachineInfo;

pub(super) const FORMAT_VERSION: u32 = 1;

/// The batches in a produce request of the loads that measure a [`BatchCost`].
pub(super) const BATCHES_PER_REQUEST: u32 = 4;

/// The followers in the loads that have any.
pub(super) const FOLLOWERS: u16 = 2;

/// The result of `sakia bench sweep --calibrate`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct HostProfile {
    pub(super) format_version: u32,
    /// The start of the calibration in RFC 3339 format.
    pub started_at: String,
    /// The machine, with the number of CPUs that the brokers had.
    pub machine: MachineInfo,
    /// The settings of the records, with the keys and values of a workload file.
    pub records: BTreeMap<String, String>,
    /// The costs with few partitions, and with many.
    pub(super) curves: [Curve; 2],
    /// The CPU seconds of a produce request and of the fetches that it causes, apart from its batches.
    pub(super) request_seconds: f64,
    /// The CPU seconds that TLS adds to a byte that a broker receives or sends.
    pub(super) tls_seconds_per_byte: f64,
    /// The highest rate at which all replicas together were written. The drives may be able to do more.
    pub written_bytes_per_second: f64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Curve {
    pub(super) partitions_per_cpu: f64,
    /// By ascending size.
    pub(super) batches: [BatchCost; 3],
}

/// The CPU seconds of one batch.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct BatchCost {
    pub(super) bytes: f64,
    /// For the leader to append it, with its share of a request of [`BATCHES_PER_REQUEST`].
    pub(super) leader: f64,
    /// For a follower and the leader together to replicate it.
    pub(super) follower: f64,
    /// For a broker to send it to a consumer.
    pub(super) consumer: f64,
}

/// The properties of a workload that determine the CPU time of its bytes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Shape {
    pub batch_bytes: f64,
    pub batches_per_request: f64,
    /// The partitions that a broker leads, divided by its CPUs.
    pub partitions_per_cpu: f64,
    pub has_tls: bool,
}

/// The CPU seconds of one byte, in the roles of a batch's cost.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct CpuCosts {
    pub leader: f64,
    pub follower: f64,
    pub consumer: f64,
}

impl HostProfile {
    /// # Errors
    /// [`BenchError::Invalid`] if the file is unreadable or no profile of this version.
    pub fn read(path: &Path) -> Result<Self, BenchError> {
        let name = path.display();
        let text = sakia_io::user_file::read_text(path);
        let text = text.map_err(|error| BenchError::invalid(format!("cannot read {name}: {error}")))?;
        Self::parse(&text).map_err(|reason| {
            BenchError::invalid(format!("{name} is not a file of `sakia bench sweep --calibrate`: {reason}"))
        })
    }

    /// # Errors
    /// Returns the reason if `json` is no profile of this version.
    pub fn parse(json: &str) -> Result<Self, String> {
        let profile: Self = serde_json::from_str(json).map_err(|error| error.to_string())?;
        match profile.format_version {
            FORMAT_VERSION if profile.is_plausible() => Ok(profile),
            FORMAT_VERSION => Err("its figures are negative, zero or out of order".to_owned()),
            other => Err(format!("it has format version {other}, but this tool reads version {FORMAT_VERSION}")),
        }
    }

    pub(super) fn is_plausible(&self) -> bool {
        let is_valid = |it: &BatchCost| it.bytes > 0.0 && it.leader > 0.0 && it.follower.min(it.consumer) >= 0.0;
        let is_sorted = |curve: &Curve| curve.batches.is_sorted_by(|first, second| first.bytes < second.bytes);
        let [few, many] = self.curves.each_ref().map(|curve| curve.partitions_per_cpu);
        self.curves.iter().all(|curve| curve.batches.iter().all(is_valid) && is_sorted(curve))
            && (0.0 < few && few < many)
            && (self.machine.cpus > 0 && self.written_bytes_per_second > 0.0)
            && self.request_seconds.min(self.tls_seconds_per_byte) >= 0.0
    }

    /// Returns whether the workload has more partitions per CPU than any load of the calibration.
    pub fn lacks_partitions(&self, shape: Shape) -> bool {
        shape.partitions_per_cpu > self.curves[1].partitions_per_cpu
    }

    pub fn costs(&self, shape: Shape) -> CpuCosts {
        let [few, many] = self.curves.each_ref().map(|curve| curve.partitions_per_cpu);
        let weight = (shape.partitions_per_cpu / few).log(many / few).clamp(0.0, 1.0);
        // Larger requests than those of the calibration go to more partitions, and are not assumed to save anything.
        let added_requests = (f64::from(BATCHES_PER_REQUEST) / shape.batches_per_request - 1.0).max(0.0);
        let per_byte = |role: fn(&BatchCost) -> f64| {
            let [few, many] = self.curves.each_ref().map(|curve| {
                curve.seconds(shape.batch_bytes, role) + added_requests * self.request_share() * role(&curve.batches[0])
            });
            (few + (many - few) * weight) / shape.batch_bytes
        };
        let tls = if shape.has_tls { self.tls_seconds_per_byte } else { 0.0 };
        CpuCosts {
            leader: per_byte(|batch| batch.leader) + tls,
            follower: per_byte(|batch| batch.follower) + 2.0 * tls,
            consumer: per_byte(|batch| batch.consumer) + tls,
        }
    }

    /// Returns the share of the smallest batch's cost that is due to its request. A produce request also causes
    /// fetches, so the same share applies to the costs of the leader, the followers and the consumers.
    fn request_share(&self) -> f64 {
        let BatchCost { leader, follower, consumer, .. } = self.curves[0].batches[0];
        let batch_seconds = leader + f64::from(FOLLOWERS) * follower + consumer;
        self.request_seconds / f64::from(BATCHES_PER_REQUEST) / batch_seconds
    }
}

impl Curve {
    /// A batch below the smallest size costs as much as that, and one above the largest costs as much per byte.
    fn seconds(&self, bytes: f64, role: fn(&BatchCost) -> f64) -> f64 {
        let [small, medium, large] = &self.batches;
        if bytes >= large.bytes {
            return role(large) * bytes / large.bytes;
        }
        let (lower, upper) = if bytes < medium.bytes { (small, medium) } else { (medium, large) };
        role(lower) + (role(upper) - role(lower)) * ((bytes - lower.bytes) / (upper.bytes - lower.bytes)).max(0.0)
    }
}
