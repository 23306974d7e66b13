//! The settings of a bucket that delete objects which brokers still need, or keep those that they have deleted.

use std::time::Duration;

use crate::cost::MONTH_SECONDS;

/// How long a new Google Cloud Storage bucket keeps deleted objects.
const DEFAULT_SOFT_DELETE: Duration = Duration::from_hours(7 * 24);

/// What a store has revealed about its bucket. The default describes a store that reveals nothing.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct BucketSettings {
    /// Why deleted objects are still billed, or `None` if they are not.
    pub keeps_deleted: Option<KeepsDeleted>,
    /// Whether a lifecycle rule deletes the broker's objects at some age.
    pub has_expiry_rule: bool,
}

/// The reason why a bucket bills for deleted objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeepsDeleted {
    /// They remain as noncurrent versions.
    Versioning,
    /// They can be restored for this long.
    SoftDelete(Duration),
    /// The broker is denied access to the settings of a GCS bucket, so it assumes the default soft delete.
    AssumedSoftDelete,
}

impl KeepsDeleted {
    pub const VERSIONING: &str = "versioning";
    pub const SOFT_DELETE: &str = "soft_delete";
    pub const ASSUMED_SOFT_DELETE: &str = "assumed_soft_delete";

    /// All results of [`Self::name`].
    pub const NAMES: [&str; 3] = [Self::VERSIONING, Self::SOFT_DELETE, Self::ASSUMED_SOFT_DELETE];

    /// Returns the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Versioning => Self::VERSIONING,
            Self::SoftDelete(_) => Self::SOFT_DELETE,
            Self::AssumedSoftDelete => Self::ASSUMED_SOFT_DELETE,
        }
    }

    /// Returns for how many seconds a deleted object is priced. Versions stay forever, so their cost has no monthly
    /// rate. They are priced for one month, which gives the amount by which the invoice grows every month.
    const fn priced_seconds(self) -> f64 {
        match self {
            Self::Versioning => MONTH_SECONDS,
            Self::SoftDelete(retention) => retention.as_secs_f64(),
            Self::AssumedSoftDelete => DEFAULT_SOFT_DELETE.as_secs_f64(),
        }
    }
}

/// Adds up the storage that a bucket bills for deleted objects. Brokers eventually delete what they upload, so that
/// storage is counted at the upload, under the settings of that time.
#[derive(Default)]
pub struct DeletedStorage {
    sent_bytes: u64,
    byte_seconds: f64,
}

impl DeletedStorage {
    /// Takes the number of bytes uploaded so far, and returns the storage so far in byte-seconds.
    pub fn update(&mut self, sent_bytes: u64, settings: BucketSettings) -> f64 {
        let seconds = settings.keeps_deleted.map_or(0.0, KeepsDeleted::priced_seconds);
        self.byte_seconds += sent_bytes.saturating_sub(self.sent_bytes) as f64 * seconds;
        self.sent_bytes = sent_bytes;
        self.byte_seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::{CostCategory, Usage, price_list};

    #[test]
    fn month_of_uploads_is_priced_only_while_the_bucket_keeps_deleted_objects() {
        let month_bytes = (30 << 20) * 720 * 3600;
        for (list, keeps_deleted, expected) in [
            ("s3", None, 0.0),
            ("s3", Some(KeepsDeleted::Versioning), 1747.0),
            ("gcs", Some(KeepsDeleted::AssumedSoftDelete), 354.0),
            ("gcs", Some(KeepsDeleted::SoftDelete(Duration::from_hours(90 * 24))), 4556.0),
        ] {
            let mut storage = DeletedStorage::default();
            storage.update(month_bytes, BucketSettings::default());
            storage.update(2 * month_bytes, BucketSettings { keeps_deleted, has_expiry_rule: false });
            let deleted_byte_seconds = storage.update(3 * month_bytes, BucketSettings::default());
            let costs = price_list::named(list).unwrap().costs(&Usage { deleted_byte_seconds, ..Usage::default() });
            let (_, dollars) = costs.into_iter().find(|(cause, _)| *cause == CostCategory::WalDeleted).unwrap();
            assert_eq!(dollars.round(), expected, "{keeps_deleted:?}");
        }
    }
}
