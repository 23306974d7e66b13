//! The HTTP front end: control endpoints, fault injection, simulated latency and request accounting.
//!
//! An S3 request passes through `s3s`, which verifies the signature and parses it, to [`crate::s3::Operations`].
//! [`crate::express`] verifies signatures for S3 Express buckets instead.
//!
//! Every S3 request that gets a response is counted exactly once, before the response is sent.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap};
use hyper::{Method, Request, Response, StatusCode};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use s3s::Body;
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use sakia_remote::cost::Verb as StoreVerb;
use sakia_remote::profile::{RequestGate, RoutineError, StoreProfile};
use serde_json::{Value, json};
use tokio::net::unix::pipe;
use tokio::time::Instant;
use tokio_rustls::rustls::ServerConfig;

use crate::BucketConfig;
use crate::disk::Disk;
use crate::express::{
    ExpressError, SessionAuthenticator, check_headers, is_directory_bucket, is_payload_unsigned, is_signed_payload,
};
use crate::fault::{Fault, FaultSwitch, flip_bit};
use crate::ledger::{Ledger, Verb};
use crate::s3::Operations;

/// The maximum body size of a control request, in bytes.
const CONTROL_BODY_BYTES_MAX: usize = 4096;

pub(crate) struct RequestHandler {
    s3: S3Service,
    authenticator: Arc<SessionAuthenticator>,
    /// The same S3 service without signature verification, for requests that `authenticator` has already verified.
    unauthenticated_s3: S3Service,
    ledger: Ledger,
    fault: FaultSwitch,
    pub(crate) profile: StoreProfile,
    pub(crate) tls: Option<Arc<ServerConfig>>,
    gate: Mutex<RequestGate>,
    started: Instant,
}

impl RequestHandler {
    pub(crate) fn new(config: &BucketConfig, disk: Disk) -> Self {
        let authenticator =
            Arc::new(SessionAuthenticator::new(&config.access_key, &config.secret_key, config.session_duration));
        let operations = Operations::new(disk, authenticator.clone());
        let mut builder = S3ServiceBuilder::new(operations.clone());
        builder.set_auth(SimpleAuth::from_single(config.access_key.clone(), config.secret_key.clone()));
        Self {
            s3: builder.build(),
            authenticator,
            unauthenticated_s3: S3ServiceBuilder::new(operations).build(),
            ledger: Ledger::default(),
            fault: FaultSwitch::default(),
            profile: config.profile,
            tls: config.tls.clone(),
            gate: Mutex::new(RequestGate::new(&config.profile)),
            started: Instant::now(),
        }
    }

    pub(crate) async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        if request.uri().path().starts_with("/_") {
            return self.control(request).await;
        }
        self.operation(request).await
    }

    async fn operation(&self, request: Request<Incoming>) -> Response<Body> {
        let arrived = Instant::now();
        let verb = Verb::of(request.method(), request.uri());
        let sent = object_length(request.headers());
        self.fault.wait_while(Fault::Hang).await;
        let store_verb = match verb {
            Verb::Put => StoreVerb::Put,
            Verb::Delete => StoreVerb::Delete,
            _ => StoreVerb::Get,
        };
        let mut response = match self.admit(store_verb) {
            Ok(()) => self.execute(request).await,
            Err(error) => reject(request, error).await,
        };
        if verb == Verb::Get && response.status().is_success() {
            response = self.maybe_corrupt_body(response).await;
        }
        let received = if verb == Verb::Get { length(response.headers(), CONTENT_LENGTH.as_str()) } else { 0 };
        let latency = self.profile.draw_latency(store_verb, sent + received, || fastrand::u64(..));
        sleep_until(arrived + latency).await;
        if verb == Verb::Put {
            self.fault.wait_while(Fault::LosePutReply).await;
        }
        self.ledger.record_response(verb, response.status().as_u16());
        if response.status().is_success() {
            match verb {
                Verb::Put => self.ledger.bytes_in(sent),
                Verb::Get => self.ledger.bytes_out(received),
                _ => {}
            }
        }
        response
    }

    fn admit(&self, verb: StoreVerb) -> Result<(), RoutineError> {
        if self.fault.current() == Fault::Error503 {
            return Err(RoutineError::SlowDown);
        }
        self.gate.lock().expect("lock is not poisoned").admit(verb, self.started.elapsed(), || fastrand::u64(..))
    }

    async fn execute(&self, request: Request<Incoming>) -> Response<Body> {
        let result = if is_directory_bucket(request.uri().path()) {
            match self.authenticate_express(request).await {
                Ok(request) => self.unauthenticated_s3.call(request).await,
                Err(ExpressError { status, code, message }) => return error_response(status, code, message),
            }
        } else {
            self.s3.call(request.map(Body::from)).await
        };
        result.unwrap_or_else(|error| text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:?}")))
    }

    /// Verifies an S3 Express request and returns it without its `Authorization` header.
    async fn authenticate_express(&self, request: Request<Incoming>) -> Result<Request<Body>, ExpressError> {
        let (mut head, body) = request.into_parts();
        self.authenticator.authenticate(&head, SystemTime::now())?;
        check_headers(&head)?;
        head.headers.remove(AUTHORIZATION);
        if is_payload_unsigned(&head.headers) {
            return Ok(Request::from_parts(head, Body::from(body)));
        }
        let body_bytes = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
        if is_signed_payload(&head.headers, &body_bytes) {
            Ok(Request::from_parts(head, Body::from(body_bytes)))
        } else {
            Err(ExpressError {
                status: StatusCode::BAD_REQUEST,
                code: "XAmzContentSHA256Mismatch",
                message: "the body does not match the signed payload hash",
            })
        }
    }

    /// Corrupts the body of a GET response if the active fault selects it.
    async fn maybe_corrupt_body(&self, response: Response<Body>) -> Response<Body> {
        let Some(number) = self.fault.next_corruption() else { return response };
        let (head, body) = response.into_parts();
        match body.collect().await {
            Ok(body_bytes) => {
                let mut bytes = body_bytes.to_bytes().to_vec();
                flip_bit(&mut bytes, number);
                Response::from_parts(head, Body::from(Bytes::from(bytes)))
            }
            Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:?}")),
        }
    }

    async fn control(&self, request: Request<Incoming>) -> Response<Body> {
        match (request.method(), request.uri().path()) {
            (&Method::GET, "/_health") => text_response(StatusCode::OK, "ok\n".to_owned()),
            (&Method::GET, "/_ledger") => json_response(&self.ledger.to_json()),
            (&Method::GET, "/_fault") => json_response(&json!({ "mode": self.fault.current().name() })),
            (&Method::POST, "/_fault") => self.switch_fault(request.into_body()).await,
            _ => text_response(
                StatusCode::NOT_FOUND,
                "unknown control endpoint; expected /_health, /_ledger or /_fault\n".to_owned(),
            ),
        }
    }

    async fn switch_fault(&self, body: Incoming) -> Response<Body> {
        let body = Limited::new(body, CONTROL_BODY_BYTES_MAX).collect().await.map(http_body_util::Collected::to_bytes);
        let body: Bytes = body.unwrap_or_default();
        let mode = serde_json::from_slice::<Value>(&body).ok();
        let mode = mode.as_ref().and_then(|body| body.get("mode")).and_then(Value::as_str).and_then(Fault::parse);
        let Some(mode) = mode else {
            let text =
                "expected {\"mode\": \"none\" | \"hang\" | \"error503\" | \"lose-put-reply\" | \"corrupt-get\"}\n";
            return text_response(StatusCode::BAD_REQUEST, text.to_owned());
        };
        self.fault.set(mode);
        tracing::info!(mode = mode.name(), "changed the injected bucket fault");
        json_response(&json!({ "mode": mode.name() }))
    }
}

/// Reads the body of a request that is not executed. Otherwise its client could see a reset instead of the response.
async fn reject(request: Request<Incoming>, error: RoutineError) -> Response<Body> {
    let mut body = request.into_body();
    while let Some(Ok(_)) = body.frame().await {}
    match error {
        RoutineError::SlowDown => {
            error_response(StatusCode::SERVICE_UNAVAILABLE, "SlowDown", "Please reduce your request rate.")
        }
        RoutineError::Internal => error_response(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", "Try again."),
    }
}

/// Waits on a timer of the kernel. Tokio's timers are up to 2 ms late, which would add a quarter to the default
/// latencies, so they serve only if the process has no descriptor left.
async fn sleep_until(deadline: Instant) {
    let remaining = deadline.saturating_duration_since(Instant::now());
    // A timer that is set to zero never expires.
    if !remaining.is_zero() && sleep_precisely(remaining).await.is_err() {
        tokio::time::sleep_until(deadline).await;
    }
}

async fn sleep_precisely(duration: Duration) -> io::Result<()> {
    let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
    let it_value = Timespec::try_from(duration).map_err(io::Error::other)?;
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &Itimerspec { it_interval: Timespec::default(), it_value })?;
    // A timer becomes readable like a pipe, which Tokio can register without unsafe code.
    pipe::Receiver::from_owned_fd_unchecked(timer)?.readable().await
}

/// Returns the object size of a PUT. For a chunk-signed upload, this is the decoded length.
fn object_length(headers: &HeaderMap) -> u64 {
    let decoded = length(headers, "x-amz-decoded-content-length");
    if decoded > 0 { decoded } else { length(headers, CONTENT_LENGTH.as_str()) }
}

fn length(headers: &HeaderMap, name: &str) -> u64 {
    headers.get(name).and_then(|value| value.to_str().ok()).and_then(|value| value.parse().ok()).unwrap_or(0)
}

fn text_response(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    response
}

fn json_response(value: &Value) -> Response<Body> {
    let mut response = Response::new(Body::from(format!("{value:#}\n")));
    response.headers_mut().insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static("application/json"));
    response
}

fn error_response(status: StatusCode, code: &str, message: &str) -> Response<Body> {
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    );
    let mut response = text_response(status, text);
    response.headers_mut().insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static("application/xml"));
    response
}
