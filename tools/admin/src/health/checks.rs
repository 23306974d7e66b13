//! Every kind of problem that the health of a cluster can have.

use serde::Serialize;

use super::Severity::{self, Degraded, Healthy, Unhealthy, Unknown};

#[derive(Clone, Copy, Serialize)]
pub struct Check {
    /// A stable name, for scripts.
    #[serde(rename = "check")]
    pub id: &'static str,
    pub severity: Severity,
    /// The problem, as a sentence without its period.
    pub message: &'static str,
    pub fix: &'static str,
}

pub const NO_BROKER: Check = Check {
    id: "no_broker",
    severity: Unhealthy,
    message: "No broker responds",
    fix: "Start the brokers, or check --bootstrap-server.",
};
pub const NO_CONTROLLER: Check = Check {
    id: "no_controller",
    severity: Unhealthy,
    message: "No controller is active, so leaders cannot fail over and this report may be stale",
    fix: "Start a majority of the controllers, and check that the brokers can reach them.",
};
pub const DISCONNECTED_BROKERS: Check = Check {
    id: "disconnected_brokers",
    severity: Degraded,
    message: "Brokers cannot reach the active controller",
    fix: "Check the network to the controllers, and the controller listener.",
};
pub const LAGGING_VOTERS: Check = Check {
    id: "lagging_voters",
    severity: Degraded,
    message: "Controllers are down or behind",
    fix: "Start them, or replace them with `sakia cluster quorum remove` and `add`.",
};
pub const FENCED_BROKERS: Check = Check {
    id: "fenced_brokers",
    severity: Degraded,
    message: "Brokers are fenced, which means that they are down or still starting",
    fix: "Start them, or check their logs. Remove one that is gone for good with `sakia broker decommission`.",
};
pub const UNREACHABLE_BROKERS: Check = Check {
    id: "unreachable_brokers",
    severity: Degraded,
    message: "Brokers are not fenced but do not respond",
    fix: "Check that they run, and that this machine can reach their advertised.listeners.",
};
pub const STALLED_BROKERS: Check = Check {
    id: "stalled_brokers",
    severity: Unhealthy,
    message: "Brokers are stalled, and no other replica has taken over",
    fix: "Check the drives of their log directories, and the kernel log.",
};
pub const IMPAIRED_BROKERS: Check = Check {
    id: "impaired_brokers",
    severity: Degraded,
    message: "Brokers are impaired by a disk, the network or an object store",
    fix: "Their logs have the cause.",
};
pub const BROKEN_LINKS: Check = Check {
    id: "unreachable_peers",
    severity: Degraded,
    message: "Brokers cannot reach other brokers that are not fenced",
    fix: "Their logs name those brokers. Check the network between them, and the inter-broker listener.",
};
pub const TRANSITIONING_BROKERS: Check = Check {
    id: "brokers_not_running",
    severity: Degraded,
    message: "Brokers are starting or shutting down",
    fix: "Wait for them.",
};
pub const OFFLINE_PARTITIONS: Check = Check {
    id: "offline_partitions",
    severity: Unhealthy,
    message: "Partitions have no leader",
    fix: "Start the brokers of their replicas, with all their volumes mounted. If a broker last ran without a volume, \
          its latest records are under the mount point: start it that way again until the other replicas are in sync. \
          If the data is gone for good, accept the loss with `sakia cluster elect --unclean`.",
};
pub const UNDER_MIN_ISR: Check = Check {
    id: "under_min_isr_partitions",
    severity: Unhealthy,
    message: "Partitions have fewer in-sync replicas than min.insync.replicas, and reject acks=all",
    fix: "Start the missing brokers, or lower min.insync.replicas (__remote_log_metadata always needs 2).",
};
pub const TIERED_LOG_GAPS: Check = Check {
    id: "tiered_log_gaps",
    severity: Unhealthy,
    message: "Partitions have tiered offsets that are in no known remote segment, and consumers cannot read them",
    fix: "Leaders look for the segments in the store. If this persists, run `sakia tier repair`.",
};
pub const STALLED_MIRRORS: Check = Check {
    id: "stalled_mirrors",
    severity: Degraded,
    message: "Mirrored partitions are not being copied, so their source may delete records before they arrive",
    fix: "`sakia mirror status` shows the reason. Start `sakia mirror run` if it has stopped.",
};
pub const LOST_WAL_OBJECTS: Check = Check {
    id: "lost_wal_objects",
    severity: Unhealthy,
    message: "Partitions are closed, because their WAL bucket has lost objects or is not the one that they wrote to",
    fix: "Correct remote.wal.storage.url, or restore the objects. If they are gone for good, continue with the \
          replicas' logs: start every broker that is down, run the `sakia store claim` command in the broker's log, \
          if there is one, and `sakia cluster elect TOPIC --partition N --unclean`. Then upload the records again. \
          docs/operations/recovery.md has the steps, and says what they can lose.",
};
pub const BLOCKED_BACKFILLS: Check = Check {
    id: "blocked_backfills",
    severity: Unhealthy,
    message: "Partitions accept writes, but their leaders cannot restore older records, and tier and delete nothing",
    fix: "The leader logs `failed to backfill` with the reason. Start a broker that has the records, and \
          cancel any reassignment that is removing it with `sakia cluster reassignments --cancel`. Otherwise restore \
          the objects, run `sakia tier repair` if segment metadata is lost, or give the records up with `sakia topic \
          trim`.",
};
pub const UNDER_REPLICATED_PARTITIONS: Check = Check {
    id: "under_replicated_partitions",
    severity: Degraded,
    message: "Partitions are under-replicated",
    fix: "Wait until the followers are running and have caught up. Do not stop another broker until then.",
};
pub const UNLISTED_PARTITIONS: Check = Check {
    id: "unlisted_partitions",
    severity: Degraded,
    message: "Leaders report under-replicated partitions that are not in the metadata",
    fix: "Check again. If this persists, connect as a user who may describe all topics.",
};
pub const OFFLINE_REPLICA_LOGS: Check = Check {
    id: "offline_replicas",
    severity: Degraded,
    message: "Replicas cannot be opened, or are still recovering from the remote WAL",
    fix: "The broker's log names the replicas and the cause.",
};
pub const OPENING_REPLICAS: Check = Check {
    id: "opening_replicas",
    severity: Degraded,
    message: "Replicas are still being created or opened, so their partitions may not be usable yet",
    fix: "Wait for them. If the number does not fall, check the drives of the broker.",
};
pub const UNRESPONSIVE_PARTITIONS: Check = Check {
    id: "unresponsive_partitions",
    severity: Degraded,
    message: "Partitions have an in-sync replica on a broker that does not respond, so their requests may fail",
    fix: "An active controller replaces that replica within seconds, unless only this machine cannot reach it.",
};
pub const HANGING_TRANSACTIONS: Check = Check {
    id: "hanging_transactions",
    severity: Degraded,
    message: "Partitions have hanging transactions, which hold back read_committed consumers and compaction",
    fix: "List them with `sakia transaction list --hanging`, and end them with `sakia transaction abort --hanging`.",
};
pub const OFFLINE_LOG_DIRS: Check = Check {
    id: "offline_log_dirs",
    severity: Degraded,
    message: "Log directories have failed",
    fix: "Repair or replace the disk, and restart the broker.",
};
pub const NO_SPACE: Check = Check {
    id: "full_log_dirs",
    severity: Degraded,
    message: "Log directories are full and reject writes",
    fix: "Brokers evict only records that are in tiered storage. Set remote.storage.enable=true on large topics, and \
          check `sakia tier status`. An open transaction holds records back until it ends; see `sakia transaction \
          list`. Or add a broker to the zone and run `sakia cluster rebalance`, or add disk space.",
};
pub const LOW_SPACE: Check =
    Check { id: "low_disk_space", severity: Healthy, message: "Log directories are almost full", fix: NO_SPACE.fix };
pub const UNAVAILABLE_STORES: Check = Check {
    id: "unavailable_stores",
    severity: Degraded,
    message: "Requests to object stores fail or hang",
    fix: "The broker's log has the error. Check the bucket, the credentials and the network.",
};
pub const FOREIGN_STORES: Check = Check {
    id: "foreign_stores",
    severity: Degraded,
    message: "Store URLs point to locations that belong to another cluster, or to another history of this one",
    fix: "Correct the URL, or run the `sakia store claim` command in the broker's log.",
};
pub const EXPIRING_TIERED_STORAGE: Check = Check {
    id: "expiring_tiered_storage",
    severity: Degraded,
    message: "A lifecycle rule expires the objects of tiered storage, which may be the only copy of their records",
    fix: "Remove the rule, or exclude the prefix of remote.log.storage.url from it. Brokers delete segments \
          themselves, by the retention of each topic. They notice the change within two hours.",
};
pub const EXPIRING_WAL_BUCKETS: Check = Check {
    id: "expiring_wal_buckets",
    severity: Healthy,
    message: "Lifecycle rules expire the objects of WAL buckets",
    fix: "Remove the rules, because brokers delete their own objects. A rule deletes the backups and markers of a \
          stopped cluster, and records with remote.wal.ack=object that are not tiered in time.",
};
pub const VERSIONED_BUCKETS: Check = Check {
    id: "versioned_buckets",
    severity: Healthy,
    message: "Buckets have versioning, so deleted objects are still billed",
    fix: "Run `aws s3api put-bucket-versioning --bucket BUCKET --versioning-configuration Status=Suspended` or \
          `gcloud storage buckets update gs://BUCKET --no-versioning`, and delete the noncurrent versions.",
};
pub const SOFT_DELETE: Check = Check {
    id: "soft_delete_buckets",
    severity: Healthy,
    message: "Buckets have soft delete, so deleted objects are billed until it ends",
    fix: "Run `gcloud storage buckets update gs://BUCKET --clear-soft-delete`.",
};
pub const UNKNOWN_BUCKET_SETTINGS: Check = Check {
    id: "unknown_bucket_settings",
    severity: Healthy,
    message: "Brokers cannot read the settings of buckets, so the bill assumes the default soft delete of 7 days",
    fix: "Grant them storage.buckets.get, and run `gcloud storage buckets update gs://BUCKET --clear-soft-delete`.",
};
pub const STARVED_SHARDS: Check = Check {
    id: "starved_shards",
    severity: Degraded,
    message: "Shards are starved of CPU time, which delays their requests",
    fix: "Raise or remove the broker's CPU limit, move other processes off its CPUs, or lower the setting shards to \
          the number of CPUs that it really gets.",
};
pub const REACHED_LIMITS: Check = Check {
    id: "reached_limits",
    severity: Degraded,
    message: "Clients have reached limits within the last minute",
    fix: "Raise these settings, or find the client that uses them up. docs/operations/limits.md describes each.",
};
pub const NEAR_LIMITS: Check =
    Check { id: "near_limits", severity: Healthy, message: "Limits are almost reached", fix: REACHED_LIMITS.fix };
pub const FALLBACK: Check = Check {
    id: "fallback_partitions",
    severity: Healthy,
    message: "Partitions have fallen back to direct replication, which may cross zones",
    fix: "This ends when the bucket and the followers keep up. sakia_wal_fallbacks_total has the reasons.",
};
pub const SINGLE_ZONE_ACKNOWLEDGEMENT: Check = Check {
    id: "single_zone_acknowledgement",
    severity: Healthy,
    message: "Topics with remote.wal.ack=object may not survive the loss of a zone, with its brokers and its bucket",
    fix: "Use a bucket that spans zones, or list a working bucket for each broker.rack in remote.wal.storage.url.",
};
pub const ZONES_WITHOUT_LEADER: Check = Check {
    id: "zones_without_leader",
    severity: Healthy,
    message: "Topics have no leader in some zones, so even rack-aware producers there write across zones",
    fix: "Give each topic at least one partition per zone, and let the preferred replicas lead with `sakia cluster \
          elect`. If none of those is in the zone, reassign a partition.",
};
pub const ZONES_WITHOUT_BROKER: Check = Check {
    id: "zones_without_broker",
    severity: Healthy,
    message: "client.zone.address.ranges names zones that no broker has",
    fix: "Use the names in the brokers' broker.rack. Until then, those clients read from leaders and are not billed.",
};
pub const MAINTENANCE: Check = Check {
    id: "brokers_in_maintenance",
    severity: Healthy,
    message: "Brokers are in maintenance mode, so the others lead their partitions",
    fix: "When the work is done, run `sakia broker maintenance disable ID`.",
};
pub const REASSIGNMENTS: Check = Check {
    id: "reassignments",
    severity: Healthy,
    message: "Partitions are being reassigned",
    fix: "Wait for them. If they make no progress, check the throttles and the target brokers. A partition with \
          remote.wal.ack=object is also listed while another broker stands in for a replica that is down.",
};
pub const NO_METRICS: Check = Check {
    id: "no_metrics",
    severity: Healthy,
    message: "Object stores and full disks were not checked on brokers without DescribeMetrics",
    fix: "None is needed for Apache Kafka.",
};
pub const UNCHECKED: Check = Check {
    id: "unchecked",
    severity: Unknown,
    message: "Checks could not be made",
    fix: "Check again. If access was denied, connect as a user who has Describe on the cluster, and Describe and \
          DescribeConfigs on the topics.",
};
