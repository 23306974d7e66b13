//! Finalizes feature levels, and keeps brokers that do not support them out of the cluster.

use sakia_metadata::event::{Event, FeatureLevelSet};
use sakia_metadata::feature::{FORMAT_FEATURE, supported_format_levels};
use sakia_metadata::image::Image;

use crate::command::{RegisterBroker, UpdateFeatures};
use crate::error::CommandError;

/// Checks the brokers here, because one with an older release can register after the command was proposed.
pub(super) fn update(image: &Image, command: &UpdateFeatures) -> Result<Vec<Event>, CommandError> {
    if let Some(&level) = command.levels.get(FORMAT_FEATURE) {
        let mut brokers = image.brokers.iter();
        if let Some((&broker, _)) = brokers.find(|(_, it)| !supported_format_levels(&it.features).contains(level)) {
            return Err(CommandError::FormatLevelUnsupported { broker, level });
        }
    }
    let event = |(name, &level): (&String, &i16)| FeatureLevelSet { name: name.clone(), level }.into();
    Ok(command.levels.iter().map(event).collect())
}

pub(super) fn check_registration(image: &Image, command: &RegisterBroker) -> Result<(), CommandError> {
    let supported = supported_format_levels(&command.features);
    // Without a finalized level, a controller of the previous release may apply the same entry, and it checks nothing.
    match image.features.get(FORMAT_FEATURE) {
        Some(&level) if !supported.contains(level) => {
            Err(CommandError::FormatLevelUnsupported { broker: command.broker, level })
        }
        _ => Ok(()),
    }
}
