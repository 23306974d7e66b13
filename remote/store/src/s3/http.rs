//! Connects the AWS SDK to [`crate::https`]. The SDK's own client accepts neither another cryptography provider nor a
//! change of the trusted certificates.

use std::time::Duration;

use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::{ConnectorError, SdkError};
use aws_smithy_types::body::SdkBody;
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use hyper_util::client::legacy::Error;
use hyper_util::client::legacy::connect::capture_connection;

use crate::https::HttpsClient;

/// Sends a request on a pooled connection.
pub(super) async fn send(
    client: &HttpsClient<SdkBody>,
    mut request: Request<SdkBody>,
) -> Result<Response<Incoming>, Error> {
    let connection = capture_connection(&mut request);
    let is_put = request.method() == Method::PUT;
    let response = client.request(request).await?;
    // A store may reject a PUT without reading its body, and MinIO then closes the connection without announcing it.
    let is_rejected_put = is_put && !response.status().is_success();
    // AWS recommends a new connection after a server error, because it is likely to reach another server.
    if (is_rejected_put || response.status().is_server_error())
        && let Some(connection) = &*connection.connection_metadata()
    {
        connection.poison();
    }
    Ok(response)
}

/// Returns the HTTP status of a failed SDK request, or `None` if no response arrived.
pub(super) fn status_of<E>(error: &SdkError<E, HttpResponse>) -> Option<u16> {
    error.raw_response().map(|response| response.status().as_u16())
}

pub(super) fn sdk_client(client: HttpsClient<SdkBody>) -> SharedHttpClient {
    http_client_fn(move |settings, _| {
        SharedHttpConnector::new(Connector { client: client.clone(), read_timeout: settings.read_timeout() })
    })
}

#[derive(Clone, Debug)]
struct Connector {
    client: HttpsClient<SdkBody>,
    /// The time until the response must begin. The SDK sets it for the instance and container metadata services.
    read_timeout: Option<Duration>,
}

impl Connector {
    async fn send(self, request: HttpRequest) -> Result<HttpResponse, ConnectorError> {
        let request = request.try_into_http1x().map_err(|error| ConnectorError::user(error.into()))?;
        let response = send(&self.client, request);
        let response = match self.read_timeout {
            Some(limit) => {
                tokio::time::timeout(limit, response).await.map_err(|error| ConnectorError::timeout(error.into()))?
            }
            None => response.await,
        };
        let response = response.map_err(|error| ConnectorError::io(error.into()))?;
        HttpResponse::try_from(response.map(SdkBody::from_body_1_x))
            .map_err(|error| ConnectorError::other(error.into(), None))
    }
}

impl HttpConnector for Connector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        HttpConnectorFuture::new(self.clone().send(request))
    }
}
