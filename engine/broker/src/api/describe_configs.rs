//! Handles DescribeConfigs with the handler that brokers share with controllers.

use std::rc::Rc;

use bytes::Bytes;
use sakia_config::TopicConfig;
use sakia_controller::server::{ConfigRepository, describe_each_resource, estimate_described_bytes};
use sakia_metadata::image::Configs;
use sakia_network::connection::{Request, Response};
use sakia_protocol::codec::{Encode, WireError, Writer};
use sakia_protocol::header::{LENGTH_BYTES, encode_response_header};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResult};
use sakia_replica::shard::MetadataCache;

use super::{ApiContext, decode};

pub(super) async fn handle(context: Rc<ApiContext>, mut request: Request) -> Response {
    let body: DescribeConfigsRequest = match decode(&request).await {
        Ok(body) => body,
        Err(close) => return close,
    };
    request.release_frame();
    let topic_count = context.replicas.with_image(|image| image.topics().len());
    request.reserve_memory(estimate_described_bytes(&body, topic_count)).await;
    let frame = build_frame(&context, &request, &body).await;
    request.run_sized(move || drop(body)).await;
    Response::encoded(request.api_key, frame)
}

/// Encodes each result as soon as it has been built, because it takes several times as much memory until then.
async fn build_frame(
    context: &ApiContext,
    request: &Request,
    body: &DescribeConfigsRequest,
) -> Result<Bytes, WireError> {
    let Request { api_key, api_version, correlation_id, .. } = *request;
    let mut writer = Writer::new();
    writer.raw(&[0; LENGTH_BYTES]);
    encode_response_header(&mut writer, api_key, api_version, correlation_id);
    writer.set_form(api_key.form(api_version)?);
    writer.i32(0); // throttle_time_ms
    writer.length(Some(body.resources.len()))?;

    let mut encoded: Result<(), WireError> = Ok(());
    let encode = |result: DescribeConfigsResult| {
        request.stats.record_error(result.error_code);
        if encoded.is_ok() {
            encoded = result.encode(&mut writer, api_version);
        }
    };
    let metadata = context.replicas.metadata();
    let authorize = |operation, kind, name: &str| context.authorize(request, operation, kind, name);
    let config = metadata.broker_config().snapshot();
    describe_each_resource(body, &config, &CachedConfigs(metadata), authorize, encode).await;
    encoded?;
    writer.no_tagged();

    let length = writer.len() - LENGTH_BYTES;
    let prefix = i32::try_from(length).map_err(|_| WireError::TooLarge(length))?;
    writer.buffer_mut()[..LENGTH_BYTES].copy_from_slice(&prefix.to_be_bytes());
    Ok(writer.into_bytes())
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

    fn is_in_maintenance(&self, broker: BrokerId) -> bool {
        self.0.with_image(|image| image.is_in_maintenance(broker))
    }
}
