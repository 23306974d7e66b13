//! The feature `sakia.version`, whose finalized level determines the formats that a cluster writes.
//!
//! A release writes a new format only after an operator has finalized the level that introduces it. Until then, every
//! node can be rolled back to the previous release.
//!
//! [`FEATURES`] also lists the features of Kafka that Sakia reports (KIP-584). None of them can be set independently.

use std::collections::BTreeMap;

use sakia_protocol::messages::api_versions::{ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey};

use crate::image::{FeatureRange, Image};

/// The name of the feature in registrations, ApiVersions and UpdateFeatures.
pub const FORMAT_FEATURE: &str = "sakia.version";

/// Kafka's feature whose level 1 permits changes of the voters. It follows [`FORMAT_FEATURE`].
pub const KRAFT_FEATURE: &str = "kraft.version";

/// Kafka's feature for its metadata format. Sakia has its own, but tools derive the Kafka release from the level.
pub const METADATA_FEATURE: &str = "metadata.version";

/// The levels of [`FORMAT_FEATURE`] that this release supports.
pub const FORMAT_LEVELS: FeatureRange =
    FeatureRange { min: FormatLevel::V1.number(), max: FormatLevel::LATEST.number() };

/// Every feature with the levels that this release supports. A feature with a single level is always at that level.
pub const FEATURES: [(&str, FeatureRange); 6] = [
    ("eligible.leader.replicas.version", FeatureRange { min: 1, max: 1 }),
    ("group.version", FeatureRange { min: 1, max: 1 }),
    (KRAFT_FEATURE, FeatureRange { min: 0, max: 1 }),
    // Level 30 is 4.3-IV0.
    (METADATA_FEATURE, FeatureRange { min: 30, max: 30 }),
    (FORMAT_FEATURE, FORMAT_LEVELS),
    ("transaction.version", FeatureRange { min: 2, max: 2 }),
];

/// A level of [`FORMAT_FEATURE`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FormatLevel {
    /// The original formats. The metadata has no entry for this level.
    V1,
    /// Adds finalized feature levels, partition reassignments and changes of the voters.
    V2,
    /// Adds ACLs, SCRAM credentials, client quotas and the Envelope request.
    V3,
}

impl FormatLevel {
    /// The highest level that this release supports, at which new clusters start.
    pub const LATEST: Self = Self::V3;

    /// Returns the number that operators and the protocol use for this level.
    #[must_use]
    pub const fn number(self) -> i16 {
        match self {
            Self::V1 => 1,
            Self::V2 => 2,
            Self::V3 => 3,
        }
    }

    /// Converts the result of [`FormatLevel::number`], or returns `None` if this release does not support the level.
    #[must_use]
    pub const fn from_number(number: i16) -> Option<Self> {
        match number {
            1 => Some(Self::V1),
            2 => Some(Self::V2),
            3 => Some(Self::V3),
            _ => None,
        }
    }

    /// Returns the level that the feature `name` has at this format level, which is 0 for an unknown feature.
    #[must_use]
    pub fn feature_level(self, name: &str) -> i16 {
        match name {
            FORMAT_FEATURE => self.number(),
            KRAFT_FEATURE => i16::from(self >= Self::V2),
            _ => FEATURES.iter().find(|(known, _)| *known == name).map_or(0, |(_, range)| range.max),
        }
    }
}

/// Returns the format levels that a broker supports, given the features in its registration.
#[must_use]
pub fn supported_format_levels(features: &BTreeMap<String, FeatureRange>) -> FeatureRange {
    let first = FormatLevel::V1.number();
    features.get(FORMAT_FEATURE).copied().unwrap_or(FeatureRange { min: first, max: first })
}

impl Image {
    /// Returns an ApiVersions response of the given version that has only the supported and finalized levels.
    ///
    /// As in Kafka, the epoch of the levels is the metadata index. An empty image reports only the fixed levels.
    #[must_use]
    pub fn describe_features(&self, version: i16) -> ApiVersionsResponse {
        // Clients that send version 3 fail on a supported range that starts at 0 (KAFKA-17011).
        let supported = FEATURES.iter().filter(|(_, range)| version >= 4 || range.min > 0);
        let supported = supported.map(|&(name, range)| SupportedFeatureKey {
            name: name.to_owned(),
            min_version: range.min,
            max_version: range.max,
        });
        let finalized = FEATURES.iter().filter_map(|&(name, range)| {
            let level = self.format_level().feature_level(name);
            let is_known = range.min == range.max || !self.cluster_id.is_empty();
            let key = FinalizedFeatureKey { name: name.to_owned(), max_version_level: level, min_version_level: level };
            (is_known && level > 0).then_some(key)
        });
        ApiVersionsResponse {
            supported_features: supported.collect(),
            finalized_features_epoch: self.index.get(),
            finalized_features: finalized.collect(),
            ..ApiVersionsResponse::default()
        }
    }

    /// Returns the finalized level of [`FORMAT_FEATURE`], limited to the highest level that this release supports.
    #[must_use]
    pub fn format_level(&self) -> FormatLevel {
        let level = |&number| FormatLevel::from_number(number).unwrap_or(FormatLevel::LATEST);
        self.features.get(FORMAT_FEATURE).map_or(FormatLevel::V1, level)
    }
}
