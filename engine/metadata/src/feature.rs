//! The feature `sakia.version`, whose finalized level, the *format level*, determines the formats that a cluster writes.
//!
//! A release writes a new format only after an operator has finalized the level that introduces it. Until then, every
//! node can be rolled back to the previous release. So far there is only one level.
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

/// The format levels that this release supports.
pub const FORMAT_LEVELS: FeatureRange = FeatureRange { min: FIRST_LEVEL, max: FIRST_LEVEL };

/// The features of Kafka, each with the only level that Sakia supports.
pub const FIXED_FEATURES: [(&str, i16); 5] = [
    ("eligible.leader.replicas.version", 1),
    ("group.version", 1),
    (KRAFT_FEATURE, 1),
    // Level 33 is 4.4-IV2.
    (METADATA_FEATURE, 33),
    ("transaction.version", 2),
];

pub fn supports_format_level(features: &BTreeMap<String, FeatureRange>, level: i16) -> bool {
    features.get(FORMAT_FEATURE).map_or(level == FIRST_LEVEL, |supported| supported.contains(level))
}

impl Image {
    /// Returns the finalized level of [`FORMAT_FEATURE`].
    pub fn format_level(&self) -> i16 {
        self.features.get(FORMAT_FEATURE).copied().unwrap_or(FIRST_LEVEL)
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
        for (name, level) in FIXED_FEATURES {
            response.supported_features.push(supported(name, level, level));
            response.finalized_features.push(finalized(name, level));
        }
        response.supported_features.push(supported(FORMAT_FEATURE, format_levels.min, format_levels.max));
        if !self.cluster_id.is_empty() {
            response.finalized_features.push(finalized(FORMAT_FEATURE, self.format_level()));
        }
        response
    }
}
