//! Finalizes feature levels, and keeps brokers that do not support them out of the cluster.

use sakia_metadata::event::{Event, FeatureLevelSet};
use sakia_metadata::feature::{FORMAT_FEATURE, supports_format_level};
use sakia_metadata::image::Image;

use crate::command::{RegisterBroker, UpdateFeatures};
use crate::error::CommandError;

/// Checks the brokers here, because one with an older release can register after the command was proposed.
pub(super) fn update(image: &Image, command: &UpdateFeatures) -> Result<Vec<Event>, CommandError> {
    if let Some(&level) = command.levels.get(FORMAT_FEATURE) {
        let mut brokers = image.brokers.iter();
        if let Some((&broker, _)) = brokers.find(|(_, it)| !supports_format_level(&it.features, level)) {
            return Err(CommandError::FormatLevelUnsupported { broker, level });
        }
    }
    let event = |(name, &level): (&String, &i16)| FeatureLevelSet { name: name.clone(), level }.into();
    Ok(command.levels.iter().map(event).collect())
}

pub(super) fn check_registration(image: &Image, command: &RegisterBroker) -> Result<(), CommandError> {
    let level = image.format_level();
    if !supports_format_level(&command.features, level) {
        return Err(CommandError::FormatLevelUnsupported { broker: command.broker, level });
    }
    Ok(())
}
