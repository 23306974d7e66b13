//! Handles DescribeConfigs with the handler that brokers share with controllers.

use std::rc::Rc;

use sakia_config::TopicConfig;
use sakia_controller::server::{ConfigRepository, describe_configs};
use sakia_metadata::image::Configs;
use sakia_network::connection::{Request, Response};

use super::{ApiContext, decode, respond};
use crate::shard::MetadataCache;

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let metadata = context.replicas.metadata();
    let authorize = |operation, kind, name: &str| context.authorize(&request, operation, kind, name);
    respond(&request, &describe_configs(body, &metadata.broker_config().snapshot(), metadata, authorize).await)
}

impl ConfigRepository for MetadataCache {
    fn topic(&self, name: &str) -> Option<(Configs, Rc<TopicConfig>)> {
        let topic = self.with_image(|image| image.topic_named(name).cloned())?;
        Some((topic.configs.clone(), self.topic_config(&topic)))
    }

    fn group(&self, group_id: &str) -> Option<Configs> {
        self.with_image(|image| image.group_configs(group_id).cloned())
    }
}
