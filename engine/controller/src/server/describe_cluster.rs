//! Handles DescribeCluster, with which admin clients and brokers find the active controller (KIP-919).

use sakia_metadata::acl::{CLUSTER_NAME, ResourceType};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};

use super::ControllerApi;

/// Kafka's endpoint type for brokers.
const ENDPOINT_BROKERS: i8 = 1;

/// Kafka's endpoint type for controllers.
pub const ENDPOINT_CONTROLLERS: i8 = 2;

impl ControllerApi {
    pub(super) fn describe_cluster(&self, request: &Request, body: &DescribeClusterRequest) -> DescribeClusterResponse {
        if body.endpoint_type != ENDPOINT_CONTROLLERS {
            let (error, message) = match body.endpoint_type {
                ENDPOINT_BROKERS => (
                    ErrorCode::MismatchedEndpointType,
                    "This is a controller endpoint. Send the request to a broker to describe brokers.".to_owned(),
                ),
                other => (ErrorCode::UnsupportedEndpointType, format!("Unsupported endpoint type {other}.")),
            };
            let error_code = if request.api_version == 0 { ErrorCode::InvalidRequest } else { error }.code();
            return DescribeClusterResponse { error_code, error_message: Some(message), ..Default::default() };
        }
        let node = |(id, endpoint): (BrokerId, crate::Endpoint)| DescribeClusterBroker {
            broker_id: id.get(),
            host: endpoint.host,
            port: i32::from(endpoint.port),
            rack: None,
            is_fenced: false,
        };
        let endpoints = self.controller_endpoints();
        DescribeClusterResponse {
            endpoint_type: ENDPOINT_CONTROLLERS,
            cluster_id: self.controller.cluster_id().unwrap_or_default(),
            controller_id: BrokerId::to_wire(self.controller.leader().filter(|id| endpoints.contains_key(id))),
            brokers: endpoints.into_iter().map(node).collect(),
            cluster_authorized_operations: match body.include_cluster_authorized_operations {
                true => self.with_access(request, |it| it.authorized_operations(ResourceType::Cluster, CLUSTER_NAME)),
                false => i32::MIN,
            },
            ..DescribeClusterResponse::default()
        }
    }
}
