//! Finalizes feature levels.

use sakia_metadata::event::{Event, FeatureLevelSet};

use crate::command::UpdateFeatures;

pub(super) fn update(command: &UpdateFeatures) -> Vec<Event> {
    let event = |(name, &level): (&String, &i16)| FeatureLevelSet { name: name.clone(), level }.into();
    command.levels.iter().map(event).collect()
}
