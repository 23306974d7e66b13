//! An in-memory fake of the parts of the Google Cloud Storage XML API that a broker uses.
//!
//! The available emulators do not implement this API or its preconditions. The fake does not support authentication,
//! multiple buckets or object versions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;

pub(crate) const BUCKET: &str = "sakia_wal";

type Objects = Arc<Mutex<BTreeMap<String, Bytes>>>;

/// Serves on a free port until the process ends.
pub(crate) fn start() -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let address = listener.local_addr().expect("bound");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime should start");
    std::thread::spawn(move || runtime.block_on(serve(listener)));
    address
}

async fn serve(listener: std::net::TcpListener) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("inside a runtime");
    let objects = Objects::default();
    while let Ok((stream, _)) = listener.accept().await {
        let objects = Arc::clone(&objects);
        let service = hyper::service::service_fn(move |request| handle(Arc::clone(&objects), request));
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn handle(objects: Objects, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.expect("request body is complete").to_bytes();
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    let path = decode(head.uri.path());
    let (bucket, key) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
    if bucket != BUCKET {
        return Ok(error(404, "NoSuchBucket"));
    }
    let mut objects = objects.lock().expect("not poisoned");
    Ok(match (&head.method, key) {
        (&Method::GET, "") => list(&objects, head.uri.query().unwrap_or_default()),
        (&Method::PUT, _) if header("x-goog-if-generation-match") == Some("0") && objects.contains_key(key) => {
            error(412, "PreconditionFailed")
        }
        (&Method::PUT, _) => {
            objects.insert(key.to_owned(), body);
            response_builder(200).body(Full::default()).expect("valid")
        }
        (&Method::GET, _) => match objects.get(key) {
            Some(object) => range_response(object, header("range").expect("brokers always send a Range header")),
            None => error(404, "NoSuchKey"),
        },
        (&Method::DELETE, _) if objects.remove(key).is_some() => {
            response_builder(204).body(Full::default()).expect("valid")
        }
        (&Method::DELETE, _) => error(404, "NoSuchKey"),
        _ => error(405, "MethodNotAllowed"),
    })
}

fn range_response(object: &Bytes, range: &str) -> Response<Full<Bytes>> {
    let (first, last) = range.strip_prefix("bytes=").and_then(|range| range.split_once('-')).expect("a range");
    let first: usize = first.parse().expect("a number");
    let last: usize = last.parse().expect("a number");
    let length = object.len();
    if first >= length {
        return error(416, "InvalidRange");
    }
    let end = length.min(last + 1);
    let content_range = format!("bytes {first}-{}/{length}", end - 1);
    response_builder(206)
        .header("content-range", content_range)
        .body(Full::new(object.slice(first..end)))
        .expect("valid")
}

fn list(objects: &BTreeMap<String, Bytes>, query: &str) -> Response<Full<Bytes>> {
    let query: BTreeMap<&str, String> = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (name, decode(&value.replace('+', " "))))
        .collect();
    let value = |name| query.get(name).map_or("", String::as_str);
    assert_eq!(value("list-type"), "2");
    let bound: usize = value("max-keys").parse().expect("brokers always send max-keys");
    let after = value("start-after").to_owned();
    let behind = objects.range((Bound::Excluded(after), Bound::Unbounded));
    let mut found = behind.filter(|(key, _)| key.starts_with(value("prefix")));
    let page: String = found
        .by_ref()
        .take(bound)
        .map(|(key, object)| {
            let length = object.len();
            format!("<Contents><Key>{key}</Key><LastModified>{MODIFIED}</LastModified><Size>{length}</Size></Contents>")
        })
        .collect();
    let more = found.next().map_or("", |_| "<NextContinuationToken>t</NextContinuationToken>");
    let body = format!("<?xml version='1.0' encoding='UTF-8'?><ListBucketResult>{page}{more}</ListBucketResult>");
    response_builder(200).body(Full::from(body)).expect("valid")
}

const MODIFIED: &str = "2026-01-02T03:04:05.678Z";

fn response_builder(status: u16) -> hyper::http::response::Builder {
    let builder = Response::builder().status(status).header("etag", "\"1\"").header("x-goog-generation", "1");
    builder.header("last-modified", "Fri, 02 Jan 2026 03:04:05 GMT")
}

fn error(status: u16, code: &str) -> Response<Full<Bytes>> {
    let body = format!("<?xml version='1.0' encoding='UTF-8'?><Error><Code>{code}</Code><Message>m</Message></Error>");
    Response::builder().status(status).body(Full::from(body)).expect("valid")
}

fn decode(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        bytes.push(u8::from_str_radix(&piece[..2], 16).expect("two digits"));
        bytes.extend_from_slice(&piece.as_bytes()[2..]);
    }
    String::from_utf8(bytes).expect("object name should be UTF-8")
}
