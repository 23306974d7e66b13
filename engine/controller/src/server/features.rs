//! Manages the finalized feature levels.

use sakia_metadata::feature::{FORMAT_FEATURE, FormatLevel};

use super::ControllerApi;
use crate::ProposeError;
use crate::command::UpdateFeatures;

impl ControllerApi {
    /// Finalizes the latest format level if the cluster is new. Broker registration waits for this.
    pub(super) async fn initialize_features(&self) -> Result<(), ProposeError> {
        let image = self.controller.image();
        if !image.features.is_empty() || !image.brokers.is_empty() || image.topics().len() > 0 {
            return Ok(());
        }
        // The image is copied on write, so it must not be held while the entry is applied.
        drop(image);
        let levels = [(FORMAT_FEATURE.to_owned(), FormatLevel::LATEST.number())].into();
        self.controller.propose(UpdateFeatures { levels }).await.map(drop)
    }
}
