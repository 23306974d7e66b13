//! Sends PUT and GET requests with hyper.
//!
//! A broker sends hundreds of these per second, and the SDK's layers would cost more CPU time than the copies of a
//! typical WAL object do. The requests share their connections with those of the SDK.
//!
//! Payloads are signed or checksummed only if the URL enables it, because objects contain their own checksums.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aws_sigv4::http_request::SignableBody;
use aws_smithy_types::base64;
use aws_smithy_types::body::SdkBody;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use sakia_protocol::batch::crc;
use sakia_remote::cost::{StatusClass, StoreMetrics, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::request::{CreateOnly, Put, StoreError};
use tokio::time::{Instant, timeout_at};
use usize_cast::{FromUsize, IntoUsize};

use super::body::shared_body;
use super::encryption::RequiredEncryption;
use super::settings::ObservedSettings;
use super::signer::RequestSigner;
use super::{S3Config, http};
use crate::classify::{HttpFailure, classify, error_chain, locate_range, parse_unsatisfied_range, xml_element};
use crate::https::HttpsClient;

/// The largest body of a response that carries no object. A longer one leaves the outcome unknown.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Sends the PUT and GET requests of one store thread.
pub(super) struct TransferClient {
    http: HttpsClient<SdkBody>,
    pub(super) signer: Arc<RequestSigner>,
    encryption: RequiredEncryption,
    pub(super) settings: ObservedSettings,
    sends_checksum: bool,
    signs_payload: bool,
    attempt_timeout: Duration,
}

impl TransferClient {
    pub(super) fn new(
        config: &S3Config,
        http: HttpsClient<SdkBody>,
        signer: Arc<RequestSigner>,
        encryption: RequiredEncryption,
        settings: ObservedSettings,
    ) -> Self {
        Self {
            http,
            signer,
            encryption,
            settings,
            sends_checksum: config.url.sends_checksum,
            signs_payload: config.url.signs_payload,
            attempt_timeout: config.attempt_timeout,
        }
    }

    pub(super) async fn put(&self, put: Put, metrics: &StoreMetrics) -> Result<(), StoreError> {
        let length = put.length();
        let mut headers =
            vec![("content-length", length.to_string()), ("content-type", "application/octet-stream".to_owned())];
        if put.create_only == CreateOnly::Yes {
            headers.push(("if-none-match", "*".to_owned()));
        }
        if self.sends_checksum {
            let crc = put.parts.iter().fold(0, |crc, part| crc::append(crc, part));
            headers.push(("x-amz-checksum-crc32c", base64::encode(crc.to_be_bytes())));
        }
        self.encryption.apply(&mut headers)?;
        // Signing hashes the payload, which requires one contiguous buffer.
        let contiguous = self.signs_payload.then(|| put.parts.concat());
        let payload = contiguous.as_deref().map_or(SignableBody::UnsignedPayload, SignableBody::Bytes);

        let attempt = Attempt::begin(self, Verb::Put, metrics);
        let request = attempt.within_deadline(self.signer.sign(Method::PUT, &put.key, &headers, payload)).await?;
        metrics.record_sent(length);
        let (head, body) = attempt.send(request.map(|()| shared_body(put.parts))).await?.into_parts();
        let message = attempt.read_message(body).await?;
        // A store that has begun its response early reports a later failure in the body.
        if !head.status.is_success() || message.contains("<Error") {
            return Err(self.classify(head.status, &message));
        }
        self.settings.observe(&head.headers);
        self.encryption.verify(header(&head.headers, "x-amz-server-side-encryption"))
    }

    pub(super) async fn get(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        metrics: &StoreMetrics,
    ) -> Result<Bytes, StoreError> {
        let headers = vec![("range", format!("bytes={}-{}", range.start, range.end - 1))];
        let attempt = Attempt::begin(self, Verb::Get, metrics);
        let request =
            attempt.within_deadline(self.signer.sign(Method::GET, key, &headers, SignableBody::empty())).await?;
        let (head, body) = attempt.send(request.map(|()| SdkBody::empty())).await?.into_parts();
        let content_range = header(&head.headers, "content-range");
        if !head.status.is_success() {
            let message = attempt.read_message(body).await?;
            if head.status == StatusCode::RANGE_NOT_SATISFIABLE {
                let length = content_range.and_then(parse_unsatisfied_range);
                return Err(StoreError::OutOfRange { requested: range.end, length });
            }
            return Err(self.classify(head.status, &message));
        }
        let content_length = header(&head.headers, "content-length").and_then(|length| length.parse().ok());
        let within_body = locate_range(&range, content_range, content_length)?;
        attempt.within_deadline(attempt.read_range(body, within_body)).await
    }

    fn classify(&self, status: StatusCode, message: &str) -> StoreError {
        let code = xml_element(message, "Code");
        self.signer.observe_error(code);
        self.signer.discard_session_if_rejected(code);
        let text = xml_element(message, "Message").or(status.canonical_reason()).unwrap_or_default();
        classify(HttpFailure { status: Some(status.as_u16()), code, text })
    }
}

/// One request. Its deadline covers the credentials, the headers and the body, so a stalled body also fails it.
struct Attempt<'a> {
    client: &'a TransferClient,
    metrics: &'a StoreMetrics,
    verb: Verb,
    deadline: Instant,
}

impl<'a> Attempt<'a> {
    fn begin(client: &'a TransferClient, verb: Verb, metrics: &'a StoreMetrics) -> Self {
        Self { client, metrics, verb, deadline: Instant::now() + client.attempt_timeout }
    }

    async fn within_deadline<T>(&self, step: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        timeout_at(self.deadline, step).await.unwrap_or_else(|_| Err(StoreError::timeout(self.client.attempt_timeout)))
    }

    /// Sends the request and counts it.
    async fn send(&self, request: Request<SdkBody>) -> Result<Response<Incoming>, StoreError> {
        let sending = async { http::send(&self.client.http, request).await.map_err(|error| no_response(&error)) };
        let response = self.within_deadline(sending).await;
        let status = response.as_ref().map(|response| response.status().as_u16());
        self.metrics.record_attempt(self.verb, status.map_or(StatusClass::NoResponse, StatusClass::of));
        // A cache passes on the date of the response that it has stored.
        response.inspect(|response| {
            if !response.headers().contains_key("age") {
                self.client.signer.observe_date(header(response.headers(), "date"));
            }
        })
    }

    /// Reads a body that is empty or describes an error.
    async fn read_message(&self, body: Incoming) -> Result<String, StoreError> {
        let reading = async {
            let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await.map_err(|error| no_response(&*error))?;
            Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
        };
        self.within_deadline(reading).await
    }

    async fn read_range(&self, mut body: Incoming, range: Range<u64>) -> Result<Bytes, StoreError> {
        let length = (range.end - range.start).into_usize();
        let mut skip = range.start.into_usize();
        let mut bytes = BytesMut::with_capacity(length);
        while bytes.len() < length {
            let Some(frame) = body.frame().await else {
                let reason = format!("received {} of {length} bytes", bytes.len());
                return Err(StoreError::InvalidResponse { reason });
            };
            let frame = frame.map_err(|error| StoreError::InvalidResponse {
                reason: format!("response body was interrupted: {}", error_chain(&error)),
            })?;
            let Ok(data) = frame.into_data() else { continue };
            self.metrics.record_received(u64::from_usize(data.len()));
            let skipped = skip.min(data.len());
            skip -= skipped;
            let rest = &data[skipped..];
            bytes.extend_from_slice(&rest[..rest.len().min(length - bytes.len())]);
        }
        Ok(bytes.freeze())
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn no_response(error: &dyn std::error::Error) -> StoreError {
    classify(HttpFailure { status: None, code: None, text: &error_chain(error) })
}
