//! Handles DescribeCluster, which returns the cluster id and the brokers.
//!
//! A broker that is cut off from the cluster names no controller, by which Sakia's tools know to use another broker.

use sakia_metadata::acl::ResourceType;
use sakia_metadata::image::BrokerState;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};

use super::authorization::supported_operations;
use super::{ApiContext, metadata};

/// Kafka's endpoint types.
const ENDPOINT_BROKERS: i8 = 1;
const ENDPOINT_CONTROLLERS: i8 = 2;

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: DescribeClusterRequest,
) -> DescribeClusterResponse {
    if body.endpoint_type != ENDPOINT_BROKERS {
        let (error, message) = match body.endpoint_type {
            ENDPOINT_CONTROLLERS => (
                ErrorCode::MismatchedEndpointType,
                "This is a broker endpoint. Send the request to a controller to describe controllers.".to_owned(),
            ),
            other => (ErrorCode::UnsupportedEndpointType, format!("Unsupported endpoint type {other}.")),
        };
        return DescribeClusterResponse {
            error_code: error.code(),
            error_message: Some(message),
            ..Default::default()
        };
    }
    context.replicas.with_image(|image| DescribeClusterResponse {
        endpoint_type: ENDPOINT_BROKERS,
        cluster_id: image.cluster_id.clone(),
        controller_id: match context.replicas.metadata().cut_off() {
            Some(_) => BrokerId::to_wire(None),
            None => metadata::advertised_controller_id(context, image, &request.listener.name),
        },
        brokers: image
            .brokers
            .iter()
            .filter(|(_, broker)| body.include_fenced_brokers || broker.state != BrokerState::Fenced)
            .filter_map(|(id, broker)| {
                let listener = broker.listener(&request.listener.name)?;
                Some(DescribeClusterBroker {
                    broker_id: id.get(),
                    host: listener.host.clone(),
                    port: i32::from(listener.port),
                    rack: broker.rack.clone(),
                    is_fenced: broker.state == BrokerState::Fenced,
                })
            })
            .collect(),
        cluster_authorized_operations: supported_operations(
            body.include_cluster_authorized_operations,
            ResourceType::Cluster,
        ),
        is_heartbeat_failing: context.replicas.metadata().is_heartbeat_failing.get(),
        ..DescribeClusterResponse::default()
    })
}
