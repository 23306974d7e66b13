//! Selects the HTTP proxy for a request from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, or their lowercase forms.
//!
//! This host and the metadata services of the clouds are always reached directly. A proxy would reach its own instead,
//! and would see their credentials.

use std::net::IpAddr;
use std::sync::LazyLock;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

static PROXIES: LazyLock<Proxies> = LazyLock::new(|| Proxies::new(|name| std::env::var(name).ok()));

/// Returns the proxy for `destination`, or `None` for a direct connection. The proxy's URI has no credentials.
pub(super) fn select(destination: &Uri) -> Result<Option<Intercept>, InvalidProxy> {
    PROXIES.select(destination)
}

/// Returns whether `uri` names this host.
pub(crate) fn is_loopback(uri: &Uri) -> bool {
    let host = host_of(uri);
    host.parse().map_or_else(|_| host.eq_ignore_ascii_case("localhost"), |ip: IpAddr| ip.is_loopback())
}

/// Returns the host name or IP address in `uri`, without the brackets of an IPv6 address.
pub(super) fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

fn is_metadata_service(uri: &Uri) -> bool {
    match host_of(uri).parse() {
        Ok(IpAddr::V4(ip)) => ip.is_link_local(),
        // AWS has its metadata services in fd00:ec2::/32.
        Ok(IpAddr::V6(ip)) => ip.is_unicast_link_local() || ip.segments().starts_with(&[0xfd00, 0xec2]),
        Err(_) => host_of(uri) == "metadata.google.internal",
    }
}

/// The variable with this name is unusable. Its value is not shown, because it may contain a password.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0} must be http://host:port, with an optional percent-encoded user:password@ before the host")]
pub(super) struct InvalidProxy(&'static str);

struct Proxies {
    http: Option<Result<Intercept, InvalidProxy>>,
    https: Option<Result<Intercept, InvalidProxy>>,
    exclusions: Vec<Exclusion>,
}

/// An entry of `NO_PROXY`.
struct Exclusion {
    /// Intercepts the hosts that the entry does not match. Its own proxy is a placeholder.
    others: Matcher,
    port: Option<u16>,
}

impl Exclusion {
    /// Accepts the forms that the matcher lacks too: `host:port`, `*.domain`, and `*` for addresses.
    fn new(entry: &str) -> Self {
        let (host, port) = match entry.rsplit_once(':') {
            // The last colon of a bare IPv6 address does not start a port.
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => match port.parse() {
                Ok(port) => (host, Some(port)),
                Err(_) => (entry, None),
            },
            _ => (entry, None),
        };
        let hosts = match host {
            "*" => "*,0.0.0.0/0,::/0",
            _ => host.trim_start_matches('*').trim_matches(['[', ']']),
        };
        Self { others: Matcher::builder().all("proxy").no(hosts).build(), port }
    }

    fn matches(&self, destination: &Uri) -> bool {
        let default_port = if destination.scheme_str() == Some("https") { 443 } else { 80 };
        self.port.is_none_or(|port| port == destination.port_u16().unwrap_or(default_port))
            && self.others.intercept(destination).is_none()
    }
}

impl Proxies {
    fn new(variable: impl Fn(&str) -> Option<String>) -> Self {
        let first_set = |names: [&'static str; 2]| {
            names.into_iter().find_map(|name| Some((name, variable(name).filter(|value| !value.is_empty())?)))
        };
        let proxy = |names| first_set(names).map(|(name, url)| parse(&url).ok_or(InvalidProxy(name)));
        let excluded = first_set(["NO_PROXY", "no_proxy"]).map(|(_, list)| list).unwrap_or_default();
        Self {
            http: proxy(["HTTP_PROXY", "http_proxy"]),
            https: proxy(["HTTPS_PROXY", "https_proxy"]),
            exclusions: excluded.split(',').map(|entry| Exclusion::new(entry.trim())).collect(),
        }
    }

    fn select(&self, destination: &Uri) -> Result<Option<Intercept>, InvalidProxy> {
        let proxy = if destination.scheme_str() == Some("https") { &self.https } else { &self.http };
        let is_direct = proxy.is_none()
            || is_loopback(destination)
            || is_metadata_service(destination)
            || self.exclusions.iter().any(|exclusion| exclusion.matches(destination));
        if is_direct { Ok(None) } else { proxy.clone().transpose() }
    }
}

fn parse(url: &str) -> Option<Intercept> {
    let proxy = Matcher::builder().all(url).build().intercept(&Uri::from_static("http://any"))?;
    // With an unescaped `@` or `/`, a part of the password would be taken for the host, and appear in messages.
    let is_unambiguous = url.matches('@').count() == usize::from(proxy.basic_auth().is_some());
    (is_unambiguous && proxy.uri().scheme_str() == Some("http")).then_some(proxy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(variables: &[(&str, &str)], destination: &str) -> String {
        let proxies = Proxies::new(|name| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned()));
        match proxies.select(&destination.parse().unwrap()) {
            Ok(Some(proxy)) => proxy.uri().to_string(),
            Ok(None) => "direct".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn scheme_of_the_destination_selects_the_variable() {
        let variables = [("HTTPS_PROXY", "http://me:secret@a:1"), ("https_proxy", "b:2"), ("http_proxy", "c:3")];
        assert_eq!(route(&variables, "https://store"), "http://a:1/");
        assert_eq!(route(&variables, "http://store"), "http://c:3/");
        assert_eq!(route(&variables[..2], "http://store"), "direct");
        assert_eq!(route(&[("HTTPS_PROXY", ""), variables[1]], "https://store"), "http://b:2/");
    }

    #[test]
    fn no_proxy_excludes_domains_networks_or_everything() {
        for (excluded, destination, expected) in [
            (".amazonaws.com", "https://wal.s3.amazonaws.com", "direct"),
            ("other, example.com", "https://store.example.com:9000", "direct"),
            ("example.com", "https://counterexample.com", "http://a:1/"),
            ("10.0.0.0/8", "https://10.1.2.3", "direct"),
            ("10.0.0.0/8", "https://11.1.2.3", "http://a:1/"),
            ("other, 10.1.2.3:9000", "https://10.1.2.3:9000", "direct"),
            ("store:443", "https://store", "direct"),
            ("store:9000", "https://store:9001", "http://a:1/"),
            (".example.com:9000", "https://store.example.com:9000", "direct"),
            ("*.amazonaws.com", "https://wal.s3.amazonaws.com", "direct"),
            ("2001:db8::1", "https://[2001:db8::1]:9000", "direct"),
            ("[2001:db8::1]:9000", "https://[2001:db8::1]:9000", "direct"),
            ("[2001:db8::1]:9000", "https://[2001:db8::1]", "http://a:1/"),
            ("2001:db8::/32", "https://[2001:db8::1]", "direct"),
            ("other,", "https://store", "http://a:1/"),
            ("*", "https://store", "direct"),
            ("*", "https://10.1.2.3", "direct"),
            ("*", "https://[2001:db8::1]", "direct"),
        ] {
            for name in ["NO_PROXY", "no_proxy"] {
                assert_eq!(route(&[("HTTPS_PROXY", "a:1"), (name, excluded)], destination), expected, "{destination}");
            }
        }
    }

    #[test]
    fn this_host_and_metadata_services_are_never_proxied() {
        let hosts = "localhost 127.0.0.2 [::1] 169.254.169.254 169.254.170.2 [fd00:ec2::254] metadata.google.internal";
        for host in hosts.split(' ') {
            assert_eq!(route(&[("HTTP_PROXY", "a:1")], &format!("http://{host}:80")), "direct", "{host}");
        }
    }

    #[test]
    fn unusable_proxy_fails_the_requests_that_need_it() {
        for url in ["socks5://a:1", "https://a:1", "ftp://a", "a b", "http://me:se@cret@a:1", "http://me:1/cret@a:1"] {
            let variables = [("https_proxy", url), ("NO_PROXY", "near")];
            assert!(route(&variables, "https://far").starts_with("https_proxy must be http://host:port"), "{url}");
            assert_eq!(route(&variables, "https://near"), "direct");
        }
    }
}
