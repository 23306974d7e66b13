//! Counts completed requests by verb and status class, as an object store would for billing.
//!
//! The byte counts cover the object bodies of successful PUTs and GETs. Requests to the control endpoints (`/_…`) are
//! not counted.

use std::sync::atomic::{AtomicU64, Ordering};

use hyper::{Method, Uri};
use serde_json::{Map, Value, json};

/// The billing category of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Put,
    Get,
    Head,
    Delete,
    List,
    Other,
}

/// The names of the variants of [`Verb`], in their order.
const VERBS: [&str; 6] = ["put", "get", "head", "delete", "list", "other"];
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

impl Verb {
    /// Classifies a request by its method and path-style URI.
    pub(crate) fn of(method: &Method, uri: &Uri) -> Self {
        let names_object = uri.path().trim_start_matches('/').split_once('/').is_some_and(|(_, key)| !key.is_empty());
        let has_parameter = |name: &str| {
            let query = uri.query().unwrap_or_default();
            query.split('&').any(|part| part.strip_suffix('=').unwrap_or(part) == name)
        };
        match (method, names_object) {
            (&Method::PUT, true) => Self::Put,
            (&Method::GET, true) => Self::Get,
            // Client libraries call `CreateSession` implicitly, so it must not count as a LIST.
            (&Method::GET, false) if has_parameter("session") => Self::Other,
            (&Method::GET, false) => Self::List,
            (&Method::HEAD, _) => Self::Head,
            (&Method::DELETE, _) => Self::Delete,
            (&Method::POST, false) if has_parameter("delete") => Self::Delete,
            _ => Self::Other,
        }
    }
}

#[derive(Default)]
pub(crate) struct Ledger {
    counts: [[AtomicU64; CLASSES.len()]; VERBS.len()],
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl Ledger {
    pub(crate) fn record_response(&self, verb: Verb, status: u16) {
        let class = usize::from(status / 100).clamp(1, CLASSES.len()) - 1;
        self.counts[verb as usize][class].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn bytes_in(&self, bytes: u64) {
        self.bytes_in.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn bytes_out(&self, bytes: u64) {
        self.bytes_out.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Renders the counts as JSON, omitting status classes with a count of zero:
    /// `{"put": {"2xx": 3}, "get": {…}, …, "bytes_in": 1200, "bytes_out": 800}`.
    pub(crate) fn to_json(&self) -> Value {
        let mut page = Map::new();
        for (name, counts) in VERBS.into_iter().zip(&self.counts) {
            let mut classes = Map::new();
            for (class, count) in CLASSES.iter().zip(counts) {
                let count = count.load(Ordering::Relaxed);
                if count > 0 {
                    classes.insert((*class).to_owned(), json!(count));
                }
            }
            page.insert(name.to_owned(), Value::Object(classes));
        }
        page.insert("bytes_in".to_owned(), json!(self.bytes_in.load(Ordering::Relaxed)));
        page.insert("bytes_out".to_owned(), json!(self.bytes_out.load(Ordering::Relaxed)));
        Value::Object(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verb(method: Method, uri: &'static str) -> Verb {
        Verb::of(&method, &Uri::from_static(uri))
    }

    #[test]
    fn requests_are_classified_by_billing_category() {
        assert_eq!(verb(Method::PUT, "/b/k/x?x-id=PutObject"), Verb::Put);
        assert_eq!(verb(Method::PUT, "/b"), Verb::Other);
        assert_eq!(verb(Method::GET, "/b/k"), Verb::Get);
        assert_eq!(verb(Method::GET, "/b/?list-type=2&prefix=x%2F"), Verb::List);
        assert_eq!(verb(Method::GET, "/b/?session&x-id=CreateSession"), Verb::Other);
        assert_eq!(verb(Method::POST, "/b/?delete"), Verb::Delete);
        assert_eq!(verb(Method::POST, "/b?delete="), Verb::Delete);
        assert_eq!(verb(Method::HEAD, "/b/k"), Verb::Head);
    }

    #[test]
    fn json_shows_counts_by_status_class() {
        let ledger = Ledger::default();
        ledger.record_response(Verb::Put, 200);
        ledger.record_response(Verb::Put, 412);
        ledger.bytes_in(5);
        let page = ledger.to_json();
        assert_eq!(page["put"], json!({"2xx": 1, "4xx": 1}));
        assert_eq!((&page["get"], &page["bytes_in"]), (&json!({}), &json!(5)));
    }
}
