//! Handles DescribeAcls, DescribeUserScramCredentials and DescribeClientQuotas from the broker's own metadata, with the
//! handlers that brokers share with controllers.

use sakia_controller::server::{describe_acls, describe_client_quotas, describe_user_scram_credentials};
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_network::handler_memory::ELEMENT_BYTES;
use sakia_protocol::messages::describe_acls::{DescribeAclsRequest, DescribeAclsResponse};
use sakia_protocol::messages::describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};
use sakia_protocol::messages::describe_user_scram_credentials::{
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
};

use super::{ApiContext, offload_with_image_if};

pub(super) async fn acls(context: &ApiContext, request: &Request, body: DescribeAclsRequest) -> DescribeAclsResponse {
    let config = context.config.clone();
    let describe = move |image: &Image| describe_acls(body, &config.security, image);
    scan(context, request, |image| image.acls.len(), describe).await
}

pub(super) async fn users(
    context: &ApiContext,
    request: &Request,
    body: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let describe = move |image: &Image| describe_user_scram_credentials(body, image);
    scan(context, request, |image| image.scram_credentials.len(), describe).await
}

pub(super) async fn quotas(
    context: &ApiContext,
    request: &Request,
    body: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let describe = move |image: &Image| describe_client_quotas(body, image);
    scan(context, request, |image| image.client_quotas.len(), describe).await
}

/// Calls `describe`, which may read and return as many entries of the image as `count` says.
async fn scan<T: Send + 'static>(
    context: &ApiContext,
    request: &Request,
    count: impl FnOnce(&Image) -> usize,
    describe: impl FnOnce(&Image) -> T + Send + 'static,
) -> T {
    request.reserve_memory(context.replicas.with_image(count) * ELEMENT_BYTES).await;
    offload_with_image_if(request.is_large(), context, request, describe).await
}
