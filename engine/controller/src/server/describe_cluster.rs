//! Handles DescribeCluster, with which admin clients and brokers find the active controller (KIP-919).

use sakia_metadata::acl::{CLUSTER_NAME, ResourceType};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};

use super::describe_quorum::controller_endpoints;
use super::{AdminContext, ApiError, ClientAccess};

const ENDPOINT_BROKERS: i8 = 1;

pub const ENDPOINT_CONTROLLERS: i8 = 2;

pub(super) fn handle(context: &AdminContext<'_>, body: DescribeClusterRequest) -> DescribeClusterResponse {
    if body.endpoint_type != ENDPOINT_CONTROLLERS {
        let (error, message) = match body.endpoint_type {
            ENDPOINT_BROKERS => (
                ErrorCode::MismatchedEndpointType,
                "This is a controller endpoint. Send the request to a broker to describe brokers.".to_owned(),
            ),
            other => (ErrorCode::UnsupportedEndpointType, format!("Unsupported endpoint type {other}.")),
        };
        let error = if context.request.api_version == 0 { ErrorCode::InvalidRequest } else { error };
        return ApiError::with_message(error, message).response_to(body);
    }
    let node = |(id, endpoint): (BrokerId, crate::Endpoint)| DescribeClusterBroker {
        broker_id: id.get(),
        host: endpoint.host,
        port: i32::from(endpoint.port),
        rack: None,
        is_fenced: false,
    };
    let endpoints = controller_endpoints(context.controller);
    DescribeClusterResponse {
        endpoint_type: ENDPOINT_CONTROLLERS,
        cluster_id: context.controller.cluster_id().unwrap_or_default(),
        controller_id: BrokerId::to_wire(context.controller.leader().filter(|id| endpoints.contains_key(id))),
        brokers: endpoints.into_iter().map(node).collect(),
        cluster_authorized_operations: if body.include_cluster_authorized_operations {
            context.with_access(|_, it| it.authorized_operations(ResourceType::Cluster, CLUSTER_NAME))
        } else {
            i32::MIN
        },
        ..DescribeClusterResponse::default()
    }
}
