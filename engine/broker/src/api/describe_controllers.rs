//! Handles Sakia's DescribeControllers, which returns the configs and the metrics of the controllers.

use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_controllers::{DescribeControllersRequest, DescribeControllersResponse};
use sakia_replica::cluster::messages::ControlMessage;

use super::ApiContext;

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    _body: DescribeControllersRequest,
) -> DescribeControllersResponse {
    request.reserve_for_listing().await;
    let described = context.replicas.control.request(|reply| ControlMessage::DescribeControllers { reply });
    match request.wait_for(described).await {
        Some(controllers) => DescribeControllersResponse { error_code: ErrorCode::None.code(), controllers },
        None => DescribeControllersResponse { error_code: ErrorCode::BrokerNotAvailable.code(), ..Default::default() },
    }
}
