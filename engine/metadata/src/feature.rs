//! The feature `sakia.version`, whose finalized level determines the formats that a cluster writes.
//!
//! A release writes a new format only after an operator has finalized the level that introduces it. Until then, every
//! node can be rolled back to the previous release.

use crate::image::Image;

/// The name of the feature in registrations, ApiVersions and UpdateFeatures.
pub const FORMAT_FEATURE: &str = "sakia.version";

/// A level of [`FORMAT_FEATURE`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FormatLevel {
    /// The original formats. The metadata has no entry for this level.
    V1,
    /// Adds finalized feature levels, partition reassignments and changes of the voters.
    V2,
}

impl FormatLevel {
    /// The highest level that this release supports, at which new clusters start.
    pub const LATEST: Self = Self::V2;

    /// Returns the number that operators and the protocol use for this level.
    #[must_use]
    pub const fn number(self) -> i16 {
        match self {
            Self::V1 => 1,
            Self::V2 => 2,
        }
    }

    /// Converts the result of [`FormatLevel::number`], or returns `None` if this release does not support the level.
    #[must_use]
    pub const fn from_number(number: i16) -> Option<Self> {
        match number {
            1 => Some(Self::V1),
            2 => Some(Self::V2),
            _ => None,
        }
    }
}

impl Image {
    /// Returns the finalized level of [`FORMAT_FEATURE`], limited to the highest level that this release supports.
    #[must_use]
    pub fn format_level(&self) -> FormatLevel {
        let level = |&number| FormatLevel::from_number(number).unwrap_or(FormatLevel::LATEST);
        self.features.get(FORMAT_FEATURE).map_or(FormatLevel::V1, level)
    }
}
