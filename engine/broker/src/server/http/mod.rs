//! The HTTP endpoints of a broker or controller: `/metrics` for Prometheus, and `/health` and `/ready` for probes.
//!
//! They run on the control shard, off the data path. Probes need neither a credential nor a connection slot.

#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ACCEPT, ALLOW, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use sakia_config::BrokerConfig;
use sakia_io::{Listener, TaskPriority, blocking, sleep, spawn, yield_now};
use sakia_metrics::{Format, Registry, WINDOW_TICKS};
use sakia_network::http::server::{
    self, HttpHandler, HttpPeer, HttpServerConfig, PLAIN_TEXT, ResponseFuture, text_response,
};
use sakia_network::node_security::NodeSecurity;
use sakia_security::config::{ClientAuth, ListenerSecurityConfig};

use super::status::NodeStatus;
use crate::api::redacted_metrics::hide_names;

/// Maximum number of connections of scrapers. Each scraper keeps one, and probes do not count.
const CONNECTIONS_MAX: usize = 64;

/// Interval between rotations of the quantile windows. The ten retained windows cover five minutes.
const WINDOW_ROTATION_INTERVAL: Duration = Duration::from_secs(300 / WINDOW_TICKS as u64);

const NOT_FOUND: &str = "not found; a node serves /metrics, /health and /ready, and `sakia console` the web console\n";

pub(super) fn server_config(config: &BrokerConfig, security: &NodeSecurity) -> HttpServerConfig {
    let listeners =
        config.listeners.iter().chain(&config.advertised_listeners).chain(&config.advertised_controller_listeners);
    let own_hosts = listeners.map(|listener| &listener.host).chain(config.http_address.as_ref().map(|(host, _)| host));
    HttpServerConfig {
        tls: security.http(),
        token: security.http_token(),
        allowed_hosts: own_hosts.chain(&config.http_allowed_hosts).cloned().collect(),
        key_prefix: "http",
        connections_max: CONNECTIONS_MAX,
    }
}

/// Serves the endpoints in background tasks of the current shard until that stops.
pub(super) fn serve(listener: Listener, config: HttpServerConfig, endpoints: Endpoints) {
    spawn(TaskPriority::Background, run_window_rotation_loop(endpoints.registry.clone())).detach();
    server::serve(listener, config, Box::new(endpoints));
}

/// Rotates the time windows over which quantiles are computed.
async fn run_window_rotation_loop(registry: Registry) {
    loop {
        sleep(WINDOW_ROTATION_INTERVAL).await;
        registry.tick();
    }
}

pub(super) struct Endpoints {
    registry: Registry,
    status: Rc<dyn NodeStatus>,
    /// Whether only scrapers with a credential see the names of topics, groups, users and clients.
    protects_names: bool,
}

impl HttpHandler for Endpoints {
    fn respond<'a>(&'a self, request: &'a Request<Bytes>, peer: &'a HttpPeer<'a>) -> ResponseFuture<'a> {
        Box::pin(async move {
            if !matches!(*request.method(), Method::GET | Method::HEAD) {
                let text = "method not allowed; use GET or HEAD\n";
                let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, PLAIN_TEXT, text);
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
                return response;
            }
            let (status, text) = match request.uri().path() {
                "/metrics" => return self.respond_to_scraper(request, peer).await,
                "/health" => (StatusCode::OK, "ok\n".to_owned()),
                "/ready" => match self.status.readiness() {
                    Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
                    Err(cause) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {cause}\n")),
                },
                _ => return text_response(StatusCode::NOT_FOUND, PLAIN_TEXT, NOT_FOUND),
            };
            // A load balancer's probe may have any host name. It needs only the status, not the cause.
            text_response(status, PLAIN_TEXT, if peer.is_trusted() { text } else { String::new() })
        })
    }
}

impl Endpoints {
    pub(super) fn new(config: &BrokerConfig, registry: Registry, status: Rc<dyn NodeStatus>) -> Self {
        let security = &config.security;
        let authenticates = |listener: &ListenerSecurityConfig| {
            listener.sasl.is_some() || listener.tls.as_ref().is_some_and(|tls| tls.client_auth == ClientAuth::Required)
        };
        let protects_names = security.authorizer.is_some() || security.listeners.values().any(authenticates);
        Self { registry, status, protects_names }
    }

    async fn respond_to_scraper(&self, request: &Request<Bytes>, peer: &HttpPeer<'_>) -> Response<Bytes> {
        if let Some(rejection) = peer.reject_without_token().or_else(|| peer.reject_untrusted()) {
            return rejection;
        }
        if !peer.keep_open() {
            return text_response(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, "too many connections; try again\n");
        }
        let format = Format::for_accept(request.headers().get(ACCEPT).and_then(|value| value.to_str().ok()));
        let mut page = scrape(&self.registry, format).await;
        if self.protects_names && !peer.has_credential() {
            page = blocking(move || hide_names(&page)).await;
        }
        text_response(StatusCode::OK, format.content_type(), page)
    }
}

/// Renders all metrics. It yields between chunks, so that a large scrape does not delay heartbeats on this shard.
async fn scrape(registry: &Registry, format: Format) -> String {
    let mut page = registry.scrape(format);
    let mut text = String::new();
    while page.write(&mut text) {
        yield_now().await;
    }
    text
}
