//! Stops the start of a node whose directories a later release has written, before any file has changed.

use std::collections::BTreeSet;

use sakia_config::{BrokerConfig, ProcessRole};
use sakia_controller::server::METADATA_LOG_DIR;

use super::error::ServerError;

pub(super) async fn check(config: &BrokerConfig) -> Result<(), ServerError> {
    let mut dirs = BTreeSet::new();
    if config.has_role(ProcessRole::Broker) {
        dirs.extend(&config.log_dirs);
    }
    if config.has_role(ProcessRole::Controller) {
        let metadata_log = config.metadata_log_dir.join(METADATA_LOG_DIR);
        let checked = sakia_controller::check_versions(&metadata_log, config.node_id, config.quorum.format_levels);
        checked.await.map_err(ServerError::UnsupportedMetadata)?;
        dirs.insert(&config.metadata_log_dir);
    }
    for dir in dirs {
        sakia_log::check_versions(dir).await.map_err(ServerError::UnsupportedFile)?;
    }
    Ok(())
}
