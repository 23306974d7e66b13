//! Connects the AWS SDK to [`crate::https`]. The SDK's own client accepts neither another cryptography provider nor a
//! change of the trusted certificates.

use std::time::Duration;

use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::SdkBody;
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::client::legacy::Error;
use hyper_util::client::legacy::connect::capture_connection;

use crate::https::HttpsClient;

/// Sends a request on a pooled connection.
pub(super) async fn send(
    client: &HttpsClient<SdkBody>,
    mut request: Request<SdkBody>,
) -> Result<Response<Incoming>, Error> {
    let connection = capture_connection(&mut request);
    let response = client.request(request).await?;
    // AWS recommends a new connection after a server error, because it is likely to reach another server.
    if response.status().is_server_error()
        && let Some(connection) = &*connection.connection_metadata()
    {
        connection.poison();
    }
    Ok(response)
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
