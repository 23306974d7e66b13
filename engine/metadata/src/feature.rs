//! The feature `sakia.version`, whose finalized level, the *format level*, determines the formats that a cluster writes.
//!
//! A release writes a new format only after an operator has finalized the level that introduces it. Until then, every
//! node can be rolled back to the previous release.
//!
//! [`FIXED_FEATURES`] lists the features of Kafka that Sakia also reports (KIP-584).

use std::collections::BTreeMap;

use sakia_protocol::messages::api_versions::{ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey};

use crate::image::{FeatureRange, Image};

/// The name of the feature in registrations, ApiVersions and UpdateFeatures.
pub const FORMAT_FEATURE: &str = "sakia.version";

/// Kafka's feature whose level 1 permits changes of the voters.
pub const KRAFT_FEATURE: &str = "kraft.version";

/// Kafka's feature for its metadata format. Sakia has its own, but tools derive the Kafka release from the level.
pub const METADATA_FEATURE: &str = "metadata.version";

/// The format level of a cluster that has not finalized any.
const FIRST_LEVEL: i16 = 1;

/// The format level that adds the records of share groups and streams groups, and the backups of share groups.
pub const SHARE_AND_STREAMS_LEVEL: i16 = 2;

/// The format levels that this release supports.
pub const FORMAT_LEVELS: FeatureRange = FeatureRange { min: FIRST_LEVEL, max: SHARE_AND_STREAMS_LEVEL };

/// A feature of Kafka of which Sakia supports only one level.
#[derive(Clone, Copy, Debug)]
pub struct FixedFeature {
    pub name: &'static str,
    pub level: i16,
    /// The format level from which the feature is enabled. Before that, its level is 0.
    pub format_level: i16,
}

const fn fixed(name: &'static str, level: i16, format_level: i16) -> FixedFeature {
    FixedFeature { name, level, format_level }
}

pub const FIXED_FEATURES: [FixedFeature; 7] = [
    fixed("eligible.leader.replicas.version", 1, FIRST_LEVEL),
    fixed("group.version", 1, FIRST_LEVEL),
    fixed(KRAFT_FEATURE, 1, FIRST_LEVEL),
    // Level 33 is 4.4-IV2.
    fixed(METADATA_FEATURE, 33, FIRST_LEVEL),
    fixed("share.version", 2, SHARE_AND_STREAMS_LEVEL),
    fixed("streams.version", 1, SHARE_AND_STREAMS_LEVEL),
    fixed("transaction.version", 2, FIRST_LEVEL),
];

pub fn supports_format_level(features: &BTreeMap<String, FeatureRange>, level: i16) -> bool {
    features.get(FORMAT_FEATURE).map_or(level == FIRST_LEVEL, |supported| supported.contains(level))
}

impl Image {
    /// Returns the finalized level of [`FORMAT_FEATURE`].
    pub fn format_level(&self) -> i16 {
        self.features.get(FORMAT_FEATURE).copied().unwrap_or(FIRST_LEVEL)
    }

    /// Returns whether share groups and streams groups are enabled.
    pub fn has_share_and_streams_groups(&self) -> bool {
        self.format_level() >= SHARE_AND_STREAMS_LEVEL
    }

    /// Returns an ApiVersions response that has only the feature levels, for a node that supports `format_levels`.
    ///
    /// As in Kafka, the epoch of the levels is the metadata index. An empty image finalizes only the fixed levels.
    pub fn describe_features(&self, format_levels: FeatureRange) -> ApiVersionsResponse {
        let supported =
            |name: &str, min_version, max_version| SupportedFeatureKey { name: name.into(), min_version, max_version };
        let finalized = |name: &str, level| FinalizedFeatureKey {
            name: name.into(),
            max_version_level: level,
            min_version_level: level,
        };
        let mut response = ApiVersionsResponse { finalized_features_epoch: self.index.get(), ..Default::default() };
        for FixedFeature { name, level, format_level } in FIXED_FEATURES {
            response.supported_features.push(supported(name, level, level));
            if self.format_level() >= format_level {
                response.finalized_features.push(finalized(name, level));
            }
        }
        response.supported_features.push(supported(FORMAT_FEATURE, format_levels.min, format_levels.max));
        if !self.cluster_id.is_empty() {
            response.finalized_features.push(finalized(FORMAT_FEATURE, self.format_level()));
        }
        response
    }
}
