//! The HTTP client underneath the `object_store` crate, which counts requests and classifies responses.
//!
//! The crate's errors expose few details of a response, so this layer classifies the raw response and its result takes
//! precedence.
//!
//! Each request to the bucket is counted exactly once with its status class, even if the caller has stopped waiting.
//! Token requests belong to no attempt and are not counted, because they are not billed.

use std::error::Error as _;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::RANGE;
use hyper::http::response::Parts;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use sakia_remote::cost::{StatusClass, StoreMetrics, Verb};
use sakia_remote::request::StoreError;
use tokio::time::timeout;
use usize_cast::FromUsize;

use super::CloudConfig;
use crate::classify::{HttpFailure, classify, error_chain, locate_range, parse_unsatisfied_range, xml_element};
use crate::credentials::Rejections;
use crate::https::{self, HttpsClient, TrustStore};

tokio::task_local! {
    /// The attempt on whose behalf the current task sends HTTP requests.
    static ATTEMPT: Arc<Attempt>;
}

/// One call into `object_store`, and the combined outcome of its HTTP requests.
pub(super) struct Attempt {
    verb: Verb,
    metrics: StoreMetrics,
    /// `None` until a request has completed.
    observed: Mutex<Option<Result<(), StoreError>>>,
}

impl Attempt {
    pub(super) fn new(verb: Verb, metrics: StoreMetrics) -> Arc<Self> {
        Arc::new(Self { verb, metrics, observed: Mutex::default() })
    }

    /// Runs a call into `object_store`. A failure observed at the HTTP layer overrides the result of the call.
    pub(super) async fn run<T>(
        self: Arc<Self>,
        call: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, StoreError> {
        let outcome = ATTEMPT.scope(Arc::clone(&self), call).await;
        let observed = self.observed.lock().unwrap_or_else(PoisonError::into_inner).take();
        match (observed, outcome) {
            (Some(Err(failure)), _) => Err(failure),
            (_, Ok(value)) => Ok(value),
            (Some(Ok(())), Err(error)) => Err(StoreError::InvalidResponse { reason: error.to_string() }),
            (None, Err(error)) => Err(StoreError::Transient {
                reason: format!(
                    "failed to send the request: {error}; check the AZURE_* or GOOGLE_* environment \
                         variables, or the identity of this instance"
                ),
            }),
        }
    }

    fn record(&self, outcome: Result<(), StoreError>) {
        let mut observed = self.observed.lock().unwrap_or_else(PoisonError::into_inner);
        match (&*observed, outcome) {
            // Keep the first failure. Deleting an object that does not exist counts as success.
            (Some(Err(_)), _) => {}
            (_, Err(StoreError::NotFound)) if self.verb == Verb::Delete => *observed = Some(Ok(())),
            (_, outcome) => *observed = Some(outcome),
        }
    }
}

/// A guard that counts a request to the bucket when it is dropped.
struct RequestGuard {
    attempt: Arc<Attempt>,
    class: StatusClass,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.attempt.metrics.record_attempt(self.attempt.verb, self.class);
    }
}

/// Creates HTTP clients for `object_store`.
#[derive(Debug)]
pub(super) struct Connector {
    attempt_timeout: Duration,
    rejections: Arc<Rejections>,
}

impl Connector {
    pub(super) fn new(config: &CloudConfig, rejections: Arc<Rejections>) -> Self {
        Self { attempt_timeout: config.attempt_timeout, rejections }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(CountingHttpClient {
            client: https::client(self.attempt_timeout, TrustStore::system()),
            attempt_timeout: self.attempt_timeout,
            rejections: Arc::clone(&self.rejections),
        }))
    }
}

#[derive(Debug)]
struct CountingHttpClient {
    client: HttpsClient<HttpRequestBody>,
    attempt_timeout: Duration,
    rejections: Arc<Rejections>,
}

#[async_trait]
impl HttpService for CountingHttpClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let attempt = ATTEMPT.try_with(Arc::clone).ok();
        let mut guard = attempt.map(|attempt| RequestGuard { attempt, class: StatusClass::NoResponse });
        let requested = requested_range(&request);
        // One timeout covers the headers and the body, so a stalled body also fails the attempt.
        let response = timeout(self.attempt_timeout, self.exchange(request, &mut guard)).await.unwrap_or_else(|_| {
            let reason = format!("request timed out after {:?}", self.attempt_timeout);
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(reason)))
        });
        if let Some(guard) = &guard {
            guard.attempt.record(classify_response(&response, guard.class, requested));
            if response.as_ref().is_ok_and(|(head, _)| matches!(head.status.as_u16(), 401 | 403)) {
                self.rejections.report();
            }
        }
        response.map(|(head, body)| HttpResponse::from_parts(head, body.into()))
    }
}

impl CountingHttpClient {
    async fn exchange(
        &self,
        request: HttpRequest,
        guard: &mut Option<RequestGuard>,
    ) -> Result<(Parts, Bytes), HttpError> {
        let response = self.client.request(request).await;
        let (head, body) = response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?.into_parts();
        if let Some(guard) = guard {
            guard.class = StatusClass::of(head.status.as_u16());
        }
        let body = body.collect().await.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?.to_bytes();
        if let Some(guard) = guard
            && guard.attempt.verb == Verb::Get
            && head.status.is_success()
        {
            guard.attempt.metrics.record_received(u64::from_usize(body.len()));
        }
        Ok((head, body))
    }
}

fn requested_range(request: &HttpRequest) -> Option<Range<u64>> {
    let range = request.headers().get(RANGE)?.to_str().ok()?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()? + 1)
}

/// Classifies a response from the bucket, or the failure to receive one.
fn classify_response(
    response: &Result<(Parts, Bytes), HttpError>,
    class: StatusClass,
    requested: Option<Range<u64>>,
) -> Result<(), StoreError> {
    let (head, body) = match response {
        Ok(response) => response,
        Err(error) => {
            let reason = match error.source() {
                Some(cause) => error_chain(cause),
                None => error.to_string(),
            };
            let is_truncated = class == StatusClass::Success && error.kind() == HttpErrorKind::Interrupted;
            return Err(if is_truncated {
                StoreError::InvalidResponse { reason: format!("response body was interrupted: {reason}") }
            } else {
                StoreError::Unknown { reason, timed_out: error.kind() == HttpErrorKind::Timeout }
            });
        }
    };
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    match (head.status.as_u16(), requested) {
        (200..300, Some(requested)) => {
            return locate_range(&requested, header("content-range"), u64::try_from(body.len()).ok()).map(drop);
        }
        (200..300, None) => return Ok(()),
        (416, Some(requested)) => {
            let length = header("content-range").and_then(parse_unsatisfied_range);
            return Err(StoreError::OutOfRange { requested: requested.end, length });
        }
        _ => {}
    }
    let body = String::from_utf8_lossy(body);
    let code = header("x-ms-error-code").or_else(|| xml_element(&body, "Code"));
    let text = xml_element(&body, "Message").or(head.status.canonical_reason()).unwrap_or_default();
    // Drop the remaining lines of an Azure message, which identify the request.
    let text = text.lines().next().unwrap_or_default();
    Err(classify(HttpFailure { status: Some(head.status.as_u16()), code, text }))
}
