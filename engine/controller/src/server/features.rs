//! Handles UpdateFeatures (KIP-584), and finalizes the format level of a new cluster.
//!
//! Only `sakia.version` can change, and only upwards. A request for any other feature succeeds if it names the level
//! that the feature has. As in Kafka, either all updates of a request succeed or none does.
//!
//! `kafka-features upgrade --release-version` cannot know `sakia.version`. Its request finalizes the latest level,
//! which enables the features that it names.

use std::sync::Arc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_io::sleep;
use sakia_metadata::feature::{FIXED_FEATURES, FORMAT_FEATURE, KRAFT_FEATURE, METADATA_FEATURE};
use sakia_metadata::image::FeatureRange;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::update_features::{
    FeatureUpdateKey, UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};
use tracing::{info, warn};

use super::{AdminContext, ApiError};
use crate::command::UpdateFeatures;
use crate::{Command, Controller, ControllerState, ProposeError};

/// Kafka's upgrade types.
const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;

/// The delay after a failed attempt to finalize the level of a new cluster.
const INITIALIZATION_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often the active controller repeats that the cluster runs below the latest level.
const REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// Finalizes the level of a new cluster, and reminds the operator of an upgrade that has not been finalized.
pub(super) async fn run_format_level_loop(controller: Controller, config: Arc<BrokerConfig>) {
    loop {
        controller.wait_active().await;
        if initialize_features(&controller, &config).await.is_err() {
            sleep(INITIALIZATION_RETRY_DELAY).await;
            continue;
        }
        let level = controller.image().format_level();
        let latest = config.quorum.format_levels.max;
        if level == latest {
            return;
        }
        warn!(
            "the cluster runs at {FORMAT_FEATURE}={level}, so newer features are disabled and nodes can be rolled \
             back. Once all nodes are upgraded, run `sakia cluster features --finalize {latest}`"
        );
        sleep(REMINDER_INTERVAL).await;
    }
}

/// Finalizes the latest level if no broker has ever registered. Broker registration waits for this.
pub(super) async fn initialize_features(controller: &Controller, config: &BrokerConfig) -> Result<(), ProposeError> {
    let image = controller.image();
    let level = config.quorum.format_levels.max;
    let is_new = image.brokers.is_empty() && image.metadata_partitions.is_empty() && image.topics().len() == 0;
    let is_older = |controller: &ControllerState| controller.max_level.is_some_and(|max| max < level);
    if !is_new || image.format_level() >= level || controller.controllers().iter().any(is_older) {
        return Ok(());
    }
    // The image is copied on write, so it must not be held while the entry is applied.
    drop(image);
    controller.propose(finalize(level)).await.map(drop)
}

pub(super) async fn update(
    context: &AdminContext<'_>,
    config: &BrokerConfig,
    body: &UpdateFeaturesRequest,
) -> Result<UpdateFeaturesResponse, ApiError> {
    apply_updates(context, config.quorum.format_levels, body).await?;
    let mut response = UpdateFeaturesResponse { error_message: None, ..Default::default() };
    if context.request.api_version <= 1 {
        let result = |update: &FeatureUpdateKey| UpdatableFeatureResult {
            feature: update.feature.clone(),
            error_code: 0,
            error_message: Some(ErrorCode::None.name().to_owned()),
        };
        response.results = body.feature_updates.iter().map(result).collect();
    }
    Ok(response)
}

async fn apply_updates(
    context: &AdminContext<'_>,
    supported: FeatureRange,
    body: &UpdateFeaturesRequest,
) -> Result<(), ApiError> {
    let controller = context.controller;
    controller.ensure_active().await?;
    let current = controller.image().format_level();
    let level = target_level(current, supported, &body.feature_updates, context.request.api_version)?;
    if level == current {
        return Ok(());
    }
    let reject = |reason: &str| invalid_update(FORMAT_FEATURE, level, reason);
    for ControllerState { id, is_voter, max_level, .. } in controller.controllers() {
        match max_level {
            Some(max) if max < level => return Err(reject(&format!("Controller {id} supports only level {max}."))),
            None if is_voter => {
                return Err(reject(&format!("Controller {id} is unreachable and may not support this level.")));
            }
            _ => {}
        }
    }
    let command = finalize(level);
    let reject_broker = |error| reject(&format!("Cannot finalize it, because {error} or unregister it."));
    controller.dry_run(&command).map_err(reject_broker)?;
    if body.validate_only {
        return Ok(());
    }
    context.audit(format_args!("requested the finalization of {FORMAT_FEATURE}={level}"));
    match controller.propose(command).await {
        Ok(_) => info!("finalized {FORMAT_FEATURE}={level}; nodes can no longer be rolled back"),
        Err(ProposeError::Rejected(error @ crate::CommandError::FormatLevelUnsupported { .. })) => {
            return Err(reject_broker(error));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn finalize(level: i16) -> Command {
    UpdateFeatures { levels: [(FORMAT_FEATURE.to_owned(), level)].into() }.into()
}

/// Validates the updates of a request, and returns the format level that results from them.
fn target_level(
    current: i16,
    supported: FeatureRange,
    updates: &[FeatureUpdateKey],
    version: i16,
) -> Result<i16, ApiError> {
    let is_raised = |name| updates.iter().any(|update| update.feature == name && update.max_version_level > 0);
    let is_upgrade = |update: &FeatureUpdateKey| update.upgrade_type == UPGRADE && !update.allow_downgrade;
    let is_release_upgrade = is_raised(METADATA_FEATURE) && is_raised(KRAFT_FEATURE) && updates.iter().all(is_upgrade);
    let requested = updates.iter().filter(|it| it.feature == FORMAT_FEATURE).map(|it| it.max_version_level).max();
    let target = requested.unwrap_or(if is_release_upgrade { supported.max } else { current });
    for update in updates {
        let name = update.feature.as_str();
        let level = update.max_version_level;
        let upgrade_type = match (version, update.allow_downgrade) {
            (0, true) => SAFE_DOWNGRADE,
            (0, false) => UPGRADE,
            _ => update.upgrade_type,
        };
        let checked = if !matches!(upgrade_type, UPGRADE | SAFE_DOWNGRADE | UNSAFE_DOWNGRADE) {
            Err(format!("Upgrade type {upgrade_type} is unknown."))
        } else if level < 0 {
            Err("A level cannot be negative.".to_owned())
        } else if name == FORMAT_FEATURE {
            check_format_update(current, supported, level, upgrade_type)
        } else {
            check_fixed_update(name, level, target)
        };
        checked.map_err(|reason| invalid_update(name, level, &reason))?;
    }
    Ok(target)
}

fn check_format_update(current: i16, supported: FeatureRange, level: i16, upgrade_type: i8) -> Result<(), String> {
    if !supported.contains(level) {
        Err(format!("This release supports levels {} to {}.", supported.min, supported.max))
    } else if level < current {
        Err(format!("It cannot be downgraded from level {current}, because that might delete metadata."))
    } else if level > current && upgrade_type != UPGRADE {
        Err(format!("A downgrade cannot raise the level from {current}."))
    } else {
        Ok(())
    }
}

/// Checks that a feature has `level` once the cluster is at `format_level`.
fn check_fixed_update(name: &str, level: i16, format_level: i16) -> Result<(), String> {
    match FIXED_FEATURES.into_iter().find(|feature| feature.name == name) {
        Some(feature) if feature.format_level > format_level && level != 0 => {
            Err(format!("In Sakia, finalizing {FORMAT_FEATURE}={} enables this feature.", feature.format_level))
        }
        Some(feature) if feature.format_level <= format_level && level != feature.level => {
            Err(format!("In Sakia this feature is always at level {}.", feature.level))
        }
        None if level != 0 => Err("Sakia does not implement this feature.".to_owned()),
        _ => Ok(()),
    }
}

fn invalid_update(name: &str, level: i16, reason: &str) -> ApiError {
    let message = format!("No feature was updated. Invalid level {level} for feature {name}. {reason}");
    ApiError::with_message(ErrorCode::InvalidUpdateVersion, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The levels of a future release.
    const SUPPORTED: FeatureRange = FeatureRange { min: 1, max: 3 };

    fn target(current: i16, upgrade_type: i8, levels: &[(&str, i16)]) -> Option<i16> {
        let update = |&(name, max_version_level): &(&str, i16)| FeatureUpdateKey {
            feature: name.to_owned(),
            max_version_level,
            allow_downgrade: false,
            upgrade_type,
        };
        target_level(current, SUPPORTED, &levels.iter().map(update).collect::<Vec<_>>(), 2).ok()
    }

    #[test]
    fn format_level_only_rises() {
        assert_eq!(target(1, UPGRADE, &[(FORMAT_FEATURE, 2)]), Some(2));
        assert_eq!(target(2, UPGRADE, &[(FORMAT_FEATURE, 2)]), Some(2));
        assert_eq!(target(1, UPGRADE, &[(FORMAT_FEATURE, 3)]), Some(3));
        assert_eq!(target(2, UPGRADE, &[(FORMAT_FEATURE, 3)]), Some(3));
        assert_eq!(target(3, UNSAFE_DOWNGRADE, &[(FORMAT_FEATURE, 2)]), None);
        assert_eq!(target(1, SAFE_DOWNGRADE, &[(FORMAT_FEATURE, 2)]), None);
        assert_eq!(target(1, 0, &[(FORMAT_FEATURE, 2)]), None);
        for upgrade_type in [UPGRADE, SAFE_DOWNGRADE, UNSAFE_DOWNGRADE] {
            for level in [-1, 0, 1, 4] {
                assert_eq!(target(2, upgrade_type, &[(FORMAT_FEATURE, level)]), None, "{upgrade_type} to {level}");
            }
        }
    }

    #[test]
    fn release_upgrade_finalizes_the_latest_level() {
        let release = |metadata| [(METADATA_FEATURE, metadata), (KRAFT_FEATURE, 1), ("share.version", 2)];
        assert_eq!(target(1, UPGRADE, &release(33)), Some(3));
        assert_eq!(target(2, UPGRADE, &release(33)), Some(3));
        assert_eq!(target(1, UPGRADE, &release(30)), None);
    }

    #[test]
    fn kafka_features_accept_only_the_level_that_they_have() {
        assert_eq!(target(1, UPGRADE, &[("metadata.version", 33), ("group.version", 1)]), Some(1));
        assert_eq!(target(1, SAFE_DOWNGRADE, &[("share.version", 0)]), Some(1));
        assert_eq!(target(2, SAFE_DOWNGRADE, &[("share.version", 0)]), None);
        assert_eq!(target(1, UPGRADE, &[("streams.version", 1)]), None);
        assert_eq!(target(1, UPGRADE, &[("streams.version", 1), (FORMAT_FEATURE, 2)]), Some(2));
        assert_eq!(target(1, UPGRADE, &[(KRAFT_FEATURE, 1), (FORMAT_FEATURE, 2)]), Some(2));
        assert_eq!(target(1, UPGRADE, &[(FORMAT_FEATURE, 2), ("share.version", 1)]), None);
        for change in [("transaction.version", 1), ("group.version", 0), ("metadata.version", 30), (KRAFT_FEATURE, 0)] {
            assert_eq!(target(2, UNSAFE_DOWNGRADE, &[change]), None, "{change:?}");
        }
    }
}
