//! The HTTP client underneath the `object_store` crate, which counts requests and classifies responses.
//!
//! The crate's errors expose few details of a response, so this layer classifies the raw response and its result takes
//! precedence.
//!
//! Each request to the bucket is counted exactly once with its status class, even if the caller has stopped waiting.
//! Token requests go to other hosts and are not counted, because they are not billed.

use std::error::Error as _;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Uri;
use hyper::header::RANGE;
use hyper::http::response::Parts;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector as Sockets;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use sakia_remote::cost::{StatusClass, StoreCounters, Verb};
use sakia_remote::request::StoreError;
use tokio::time::timeout;

use super::CloudSettings;
use crate::classify::{Failure, causes, classify, length_of_unsatisfied, place_range, xml_element};

tokio::task_local! {
    /// The attempt on whose behalf the current task sends HTTP requests.
    static ATTEMPT: Arc<Attempt>;
}

/// One call into `object_store`, and the combined outcome of its HTTP requests.
pub(super) struct Attempt {
    verb: Verb,
    counters: StoreCounters,
    seen: Mutex<Seen>,
}

enum Seen {
    Nothing,
    Success,
    Failure(StoreError),
}

impl Attempt {
    pub(super) fn new(verb: Verb, counters: StoreCounters) -> Arc<Self> {
        Arc::new(Self { verb, counters, seen: Mutex::new(Seen::Nothing) })
    }

    /// Runs a call into `object_store`. A failure observed at the HTTP layer overrides the result of the call.
    pub(super) async fn carry_out<T>(
        self: Arc<Self>,
        call: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, StoreError> {
        let outcome = ATTEMPT.scope(Arc::clone(&self), call).await;
        let seen = std::mem::replace(&mut *self.seen.lock().unwrap_or_else(PoisonError::into_inner), Seen::Nothing);
        match (seen, outcome) {
            (Seen::Failure(failure), _) => Err(failure),
            (_, Ok(value)) => Ok(value),
            (Seen::Success, Err(error)) => Err(StoreError::BadReply { why: error.to_string() }),
            (Seen::Nothing, Err(error)) => Err(StoreError::Retry {
                why: format!(
                    "failed to send the request: {error}; check the AZURE_* or GOOGLE_* environment \
                         variables, or the identity of this instance"
                ),
            }),
        }
    }

    fn note(&self, outcome: Result<(), StoreError>) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        match (&*seen, outcome) {
            // Keep the first failure. Deleting an object that does not exist counts as success.
            (Seen::Failure(_), _) => {}
            (_, Err(StoreError::Missing)) if self.verb == Verb::Delete => *seen = Seen::Success,
            (_, Err(failure)) => *seen = Seen::Failure(failure),
            (_, Ok(())) => *seen = Seen::Success,
        }
    }
}

/// A guard that counts a request to the bucket when it is dropped.
struct Sent {
    attempt: Arc<Attempt>,
    class: StatusClass,
}

impl Drop for Sent {
    fn drop(&mut self) {
        self.attempt.counters.attempt(self.attempt.verb, self.class);
    }
}

/// Creates HTTP clients for `object_store`.
#[derive(Debug)]
pub(super) struct Connector {
    bucket: Uri,
    connect_timeout: Duration,
    attempt_timeout: Duration,
    idle_timeout: Duration,
}

impl Connector {
    /// Creates a connector for the bucket whose base URL is `service`.
    pub(super) fn new(service: &str, settings: &CloudSettings) -> io::Result<Self> {
        let bucket = service.parse().map_err(|error| io::Error::other(format!("invalid URL {service}: {error}")))?;
        let CloudSettings { connect_timeout, attempt_timeout, idle_timeout, .. } = *settings;
        Ok(Self { bucket, connect_timeout, attempt_timeout, idle_timeout })
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let mut sockets = Sockets::new();
        sockets.enforce_http(false);
        sockets.set_nodelay(true);
        sockets.set_connect_timeout(Some(self.connect_timeout));
        let roots = HttpsConnectorBuilder::new().with_native_roots().map_err(|error| object_store::Error::Generic {
            store: "TLS",
            source: format!("{error}; install ca-certificates").into(),
        })?;
        let connector = roots.https_or_http().enable_http1().wrap_connector(sockets);
        // Close idle connections before the store does.
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(self.idle_timeout)
            .build(connector);
        Ok(HttpClient::new(Wire { client, bucket: self.bucket.clone(), limit: self.attempt_timeout }))
    }
}

#[derive(Debug)]
struct Wire {
    client: Client<HttpsConnector<Sockets>, HttpRequestBody>,
    bucket: Uri,
    limit: Duration,
}

#[async_trait]
impl HttpService for Wire {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_for_bucket = request.uri().authority() == self.bucket.authority();
        let mut sent = is_for_bucket.then(|| Sent { attempt: ATTEMPT.get(), class: StatusClass::Unanswered });
        let asked = asked_range(&request);
        // One timeout covers the headers and the body, so a stalled body also fails the attempt.
        let answer = timeout(self.limit, self.exchange(request, &mut sent)).await.unwrap_or_else(|_| {
            let why = format!("request timed out after {:?}", self.limit);
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(why)))
        });
        if let Some(sent) = &sent {
            sent.attempt.note(sort(&answer, sent.class, asked));
        }
        answer.map(|(head, body)| HttpResponse::from_parts(head, body.into()))
    }
}

impl Wire {
    async fn exchange(&self, request: HttpRequest, sent: &mut Option<Sent>) -> Result<(Parts, Bytes), HttpError> {
        let answer = self.client.request(request).await;
        let (head, body) = answer.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?.into_parts();
        if let Some(sent) = sent {
            sent.class = StatusClass::of(head.status.as_u16());
        }
        let body = body.collect().await.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?.to_bytes();
        if let Some(sent) = sent.as_ref().filter(|sent| sent.attempt.verb == Verb::Get && head.status.is_success()) {
            sent.attempt.counters.received(u64::try_from(body.len()).expect("usize fits u64"));
        }
        Ok((head, body))
    }
}

/// Parses the `Range` header of a request.
fn asked_range(request: &HttpRequest) -> Option<Range<u64>> {
    let range = request.headers().get(RANGE)?.to_str().ok()?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()? + 1)
}

/// Classifies a response from the bucket, or the failure to receive one.
fn sort(
    answer: &Result<(Parts, Bytes), HttpError>,
    class: StatusClass,
    asked: Option<Range<u64>>,
) -> Result<(), StoreError> {
    let (head, body) = match answer {
        Ok(answer) => answer,
        Err(error) => {
            let why = match error.source() {
                Some(cause) => causes(cause),
                None => error.to_string(),
            };
            let is_cut = class == StatusClass::Success && error.kind() == HttpErrorKind::Interrupted;
            return Err(if is_cut {
                StoreError::BadReply { why: format!("response body was interrupted: {why}") }
            } else {
                StoreError::Unknown { why, is_late: error.kind() == HttpErrorKind::Timeout }
            });
        }
    };
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    match (head.status.as_u16(), asked) {
        (200..300, Some(asked)) => {
            return place_range(&asked, header("content-range"), u64::try_from(body.len()).ok()).map(drop);
        }
        (200..300, None) => return Ok(()),
        (416, Some(asked)) => {
            let length = header("content-range").and_then(length_of_unsatisfied);
            return Err(StoreError::OutOfRange { asked: asked.end, length });
        }
        _ => {}
    }
    let body = String::from_utf8_lossy(body);
    let code = header("x-ms-error-code").or_else(|| xml_element(&body, "Code"));
    let text = xml_element(&body, "Message").or(head.status.canonical_reason()).unwrap_or_default();
    // Drop the remaining lines of an Azure message, which identify the request.
    let text = text.lines().next().unwrap_or_default();
    Err(classify(Failure { status: Some(head.status.as_u16()), code, text }))
}
