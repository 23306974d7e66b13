//! Detects requests that another site has made a browser send.

use std::net::Ipv4Addr;

use hyper::HeaderMap;
use hyper::header::{HOST, ORIGIN};
use sakia_config::BrokerConfig;

/// The response to a request that fails [`is_trusted_host`].
pub const UNTRUSTED_HOST_MESSAGE: &str =
    "this node does not know the host name of the request; add it to http.allowed.hosts, or use an IP address";

/// Returns whether a form was submitted from a page of this console. A request without both headers is not from a
/// browser, so no other site can have caused it.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site == "same-origin" || site == "none";
    }
    let Some(origin) = headers.get(ORIGIN) else { return true };
    let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    authority.zip(headers.get(HOST)).is_some_and(|((_, authority), host)| host == authority)
}

/// Returns whether the `Host` header has a name that no outsider controls.
///
/// Otherwise a site could point its own name at this node, and read the console or the metrics through the browser of
/// a visitor who can reach the node (DNS rebinding).
pub fn is_trusted_host(headers: &HeaderMap, config: &BrokerConfig) -> bool {
    let Some(authority) = headers.get(HOST) else { return true };
    let Ok(authority) = authority.to_str() else { return false };
    let host = authority.split(':').next().unwrap_or_default().to_ascii_lowercase();
    let listeners =
        config.listeners.iter().chain(&config.advertised_listeners).chain(&config.advertised_controller_listeners);
    let own = listeners.map(|listener| &listener.host).chain(config.http_address.as_ref().map(|(host, _)| host));
    // Public names have a dot. This also covers `localhost` and IPv6 addresses.
    !host.contains('.')
        || host.parse::<Ipv4Addr>().is_ok()
        || own.chain(&config.http_allowed_hosts).any(|pattern| match pattern.strip_prefix('*') {
            Some(suffix) => host.ends_with(&suffix.to_ascii_lowercase()),
            None => host.eq_ignore_ascii_case(pattern),
        })
}
