//! Handles DescribeAcls, DescribeUserScramCredentials and DescribeClientQuotas from the broker's own metadata, with the
//! handlers that brokers share with controllers.

use sakia_controller::server::{describe_acls, describe_client_quotas, describe_user_scram_credentials};
use sakia_network::connection::Request;
use sakia_protocol::messages::describe_acls::{DescribeAclsRequest, DescribeAclsResponse};
use sakia_protocol::messages::describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};
use sakia_protocol::messages::describe_user_scram_credentials::{
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
};

use super::ApiContext;

pub(super) async fn acls(context: &ApiContext, _: &Request, body: DescribeAclsRequest) -> DescribeAclsResponse {
    context.replicas.with_image(|image| describe_acls(body, &context.config.security, image))
}

pub(super) async fn users(
    context: &ApiContext,
    _: &Request,
    body: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    context.replicas.with_image(|image| describe_user_scram_credentials(body, image))
}

pub(super) async fn quotas(
    context: &ApiContext,
    _: &Request,
    body: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    context.replicas.with_image(|image| describe_client_quotas(body, image))
}
