//! Fetches and parses a broker's metrics in the Prometheus text format.
//!
//! ```text
//! name{label="value",other="a \"quoted\" one"} 12.5
//! ```

use std::borrow::Cow;
use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::error::CliError;

const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

/// The metrics URLs of the brokers of `sakia dev`.
pub(super) const DEV_URLS: [&str; 2] = ["http://127.0.0.1:9644/metrics", "http://127.0.0.1:9744/metrics"];

/// One sample of a scrape.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Sample<'a> {
    pub(super) family: &'a str,
    /// The label names and values, in their original order.
    pub(super) labels: Vec<(&'a str, Cow<'a, str>)>,
    pub(super) value: f64,
}

impl Sample<'_> {
    /// Returns the value of a label, or an empty string if the label is absent.
    pub(super) fn label(&self, name: &str) -> &str {
        self.labels.iter().find(|(label, _)| *label == name).map_or("", |(_, value)| value)
    }
}

/// Fetches `url` over plain HTTP and returns the response body.
pub(super) fn read(url: &str) -> Result<String, CliError> {
    let malformed = || CliError::invalid(format!("{url} must look like http://host:port/metrics"));
    let (host, path) = url.strip_prefix("http://").and_then(|rest| rest.split_once('/')).ok_or_else(malformed)?;
    let failed = |error: std::io::Error| {
        CliError::failed(format!("failed to read {url}: {error}; pass the metrics URL of each broker with --metrics"))
    };
    let address = host.to_socket_addrs().map_err(failed)?.next().ok_or_else(malformed)?;
    let mut stream = TcpStream::connect_timeout(&address, HTTP_TIMEOUT).map_err(failed)?;
    stream.set_read_timeout(Some(HTTP_TIMEOUT)).map_err(failed)?;
    let request = format!("GET /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).map_err(failed)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).map_err(failed)?;
    let response = String::from_utf8_lossy(&response);
    match response.split_once("\r\n\r\n") {
        Some((head, page)) if head.split(' ').nth(1) == Some("200") => Ok(page.to_owned()),
        _ => Err(CliError::failed(format!("{url} responded with: {}", response.lines().next().unwrap_or("nothing")))),
    }
}

/// Returns the samples of a scrape. Comments and malformed lines are skipped.
pub(super) fn samples(page: &str) -> impl Iterator<Item = Sample<'_>> {
    page.lines().filter(|line| !line.starts_with('#')).filter_map(sample)
}

fn sample(line: &str) -> Option<Sample<'_>> {
    let end = line.find(['{', ' '])?;
    let (family, mut rest) = line.split_at(end);
    let mut labels = Vec::new();
    if let Some(mut inside) = rest.strip_prefix('{') {
        while !inside.starts_with('}') {
            let (name, quoted) = inside.split_once("=\"")?;
            let end = closing_quote(quoted)?;
            labels.push((name.trim_start_matches(','), unescaped(&quoted[..end])));
            inside = &quoted[end + 1..];
        }
        rest = &inside[1..];
    }
    // The value may be followed by a timestamp.
    let value = rest.split_whitespace().next()?.parse().ok()?;
    Some(Sample { family, labels, value })
}

fn closing_quote(text: &str) -> Option<usize> {
    let mut escapes = false;
    text.bytes().position(|byte| {
        let closes = byte == b'"' && !escapes;
        escapes = byte == b'\\' && !escapes;
        closes
    })
}

fn unescaped(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return Cow::Borrowed(text);
    }
    let (mut plain, mut rest) = (String::with_capacity(text.len()), text.chars());
    while let Some(character) = rest.next() {
        plain.push(match character {
            '\\' => match rest.next() {
                Some('n') => '\n',
                other => other.unwrap_or('\\'),
            },
            character => character,
        });
    }
    Cow::Owned(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_unescaped() {
        let page = "# HELP a text{b=\"c\"} 1\n\
            plain 2\n\
            a_total{client_id=\"a\\\"b\\\\\",topic=\"x} 1\\ny\"} 1.5e3 1700000000\n\
            broken{client_id=\"a 7\n";
        let found: Vec<_> = samples(page).collect();
        assert_eq!(found.len(), 2);
        assert_eq!((found[0].family, found[0].value), ("plain", 2.0));
        assert_eq!((found[1].label("client_id"), found[1].label("topic")), ("a\"b\\", "x} 1\ny"));
        assert_eq!((found[1].value, found[1].label("none")), (1500.0, ""));
    }
}
