//! Handles DescribeConfigs with the handler that brokers share with controllers.

use std::rc::Rc;

use sakia_config::TopicConfig;
use sakia_controller::server::{ConfigRepository, describe_configs};
use sakia_metadata::image::Configs;
use sakia_network::connection::{Request, Response};
use sakia_replica::shard::MetadataCache;

use super::{ApiContext, decode, respond};

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let metadata = context.replicas.metadata();
    let authorize = |operation, kind, name: &str| context.authorize(&request, operation, kind, name);
    let config = metadata.broker_config().snapshot();
    respond(&request, &describe_configs(body, &config, &CachedConfigs(metadata), authorize).await)
}

struct CachedConfigs<'a>(&'a MetadataCache);

impl ConfigRepository for CachedConfigs<'_> {
    fn topic(&self, name: &str) -> Option<(Configs, Rc<TopicConfig>)> {
        let topic = self.0.with_image(|image| image.topic_named(name).cloned())?;
        Some((topic.configs.clone(), self.0.topic_config(&topic)))
    }

    fn group(&self, group_id: &str) -> Option<Configs> {
        self.0.with_image(|image| image.group_configs(group_id).cloned())
    }
}
