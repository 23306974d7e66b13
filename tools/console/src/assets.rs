//! The static files. Pages refer to them with a version, so that browsers can cache them indefinitely.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, HeaderValue};
use hyper::{Response, StatusCode};

use crate::response;

const STYLESHEET: &str = concat!(
    include_str!("../assets/console.css"),
    include_str!("../assets/charts.css"),
    include_str!("../assets/cluster.css"),
    include_str!("../assets/records.css"),
    include_str!("../assets/topics.css")
);
const SCRIPT: &str = concat!(include_str!("../assets/console.js"), include_str!("../assets/charts.js"));

/// The path, media type and contents of each file.
const ASSETS: [(&str, &str, &str); 3] = [
    ("/assets/console.css", "text/css; charset=utf-8", STYLESHEET),
    ("/assets/console.js", "text/javascript; charset=utf-8", SCRIPT),
    ("/assets/logo.svg", "image/svg+xml", include_str!("../assets/logo.svg")),
];

/// A hash of all files.
pub(crate) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    ASSETS.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
});

pub(crate) fn serve(path: &str, query: &str) -> Option<Response<Bytes>> {
    let &(_, media_type, contents) = ASSETS.iter().find(|(known, ..)| *known == path)?;
    let mut response = response::new(StatusCode::OK, media_type, contents);
    // Behind a load balancer, the page may have come from a console of another release.
    if query.strip_prefix("v=") == Some(VERSION.as_str()) {
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("public, max-age=31536000, immutable"));
    }
    Some(response)
}
