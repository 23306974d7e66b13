//! Detects requests that another site has made a browser send.

use hyper::HeaderMap;
use hyper::header::{HOST, ORIGIN};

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
