//! One view of the two requests that alter configs.

use sakia_protocol::api::Request;
use sakia_protocol::messages::alter_configs::{self as legacy, AlterConfigsRequest, AlterConfigsResponse};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterConfigsResourceResponse, AlterableConfig, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
};

use super::SET;

/// The body of AlterConfigs or IncrementalAlterConfigs, in the types of the latter.
pub trait AlterConfigsBody: Request {
    /// Whether the request removes the overrides that it does not mention.
    const REPLACES_ALL: bool;

    /// Returns whether the request must not change anything.
    fn is_validate_only(&self) -> bool;

    /// Removes all resources from the request.
    fn take_resources(&mut self) -> impl Iterator<Item = AlterConfigsResource>;

    /// Adds a resource that [`Self::take_resources`] has returned.
    fn push(&mut self, resource: AlterConfigsResource);

    fn response(results: Vec<AlterConfigsResourceResponse>) -> Self::Response;

    fn results(response: Self::Response) -> Vec<AlterConfigsResourceResponse>;
}

impl AlterConfigsBody for IncrementalAlterConfigsRequest {
    const REPLACES_ALL: bool = false;

    fn is_validate_only(&self) -> bool {
        self.validate_only
    }

    fn take_resources(&mut self) -> impl Iterator<Item = AlterConfigsResource> {
        self.resources.drain(..)
    }

    fn push(&mut self, resource: AlterConfigsResource) {
        self.resources.push(resource);
    }

    fn response(responses: Vec<AlterConfigsResourceResponse>) -> Self::Response {
        IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses }
    }

    fn results(response: Self::Response) -> Vec<AlterConfigsResourceResponse> {
        response.responses
    }
}

impl AlterConfigsBody for AlterConfigsRequest {
    const REPLACES_ALL: bool = true;

    fn is_validate_only(&self) -> bool {
        self.validate_only
    }

    fn take_resources(&mut self) -> impl Iterator<Item = AlterConfigsResource> {
        let set = |legacy::AlterableConfig { name, value }| AlterableConfig { name, config_operation: SET, value };
        let convert = move |legacy::AlterConfigsResource { resource_type, resource_name, configs }| {
            AlterConfigsResource { resource_type, resource_name, configs: configs.into_iter().map(set).collect() }
        };
        self.resources.drain(..).map(convert)
    }

    fn push(&mut self, AlterConfigsResource { resource_type, resource_name, configs }: AlterConfigsResource) {
        let configs =
            configs.into_iter().map(|AlterableConfig { name, value, .. }| legacy::AlterableConfig { name, value });
        self.resources.push(legacy::AlterConfigsResource { resource_type, resource_name, configs: configs.collect() });
    }

    fn response(results: Vec<AlterConfigsResourceResponse>) -> Self::Response {
        let convert = |AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }| {
            legacy::AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
        };
        AlterConfigsResponse { throttle_time_ms: 0, responses: results.into_iter().map(convert).collect() }
    }

    fn results(response: Self::Response) -> Vec<AlterConfigsResourceResponse> {
        let convert =
            |legacy::AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }| {
                AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
            };
        response.responses.into_iter().map(convert).collect()
    }
}
