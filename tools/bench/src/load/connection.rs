//! A connection to a broker on glommio, with one reused buffer for each direction.
//!
//! [`Connection::call`] exchanges one request. A producer pipelines its requests with the `poll_` methods instead.

use std::io;
use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_lite::future;
use sakia_client::{BrokerAddress, Connector, renewal_time};
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::client::{ApiVersions, ClientSession, response_length};
use sakia_protocol::header::LENGTH_BYTES;
use sakia_security::sasl::SaslLogin;
use sakia_security::sasl::scram::SaltedPasswordCache;

use super::clock::timeout;
use super::socket::Socket;
use crate::error::BenchError;

/// The default `client.id`.
pub(super) const CLIENT_ID: &str = "sakia-bench";
/// `request.timeout.ms`.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A response that is this late causes metadata refreshes, because its broker may have been replaced.
pub(super) const OVERDUE: Duration = Duration::from_secs(2);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const INPUT_BYTES_MIN: usize = 4096;

/// The failure of a producer's or a consumer's request.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    /// The connection is unusable, and its requests must be retried.
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Fatal(#[from] BenchError),
}

/// After any error, the connection must be dropped.
pub(super) struct Connection {
    socket: Socket,
    connector: Connector,
    /// The time from which the SASL session must be renewed before the next request.
    renew_at: Option<Instant>,
    pub session: ClientSession,
    /// The buffer to which requests are appended. It is emptied when all of it has been written.
    pub output: BytesMut,
    /// The number of bytes of `output` that the socket has accepted.
    written: usize,
    /// Responses are slices of this buffer, which is reused once they have been dropped.
    input: Bytes,
    /// The part of `input` that has been received and not yet returned.
    unread_start: usize,
    unread_end: usize,
}

impl Connection {
    /// Connects, negotiates the API versions and authenticates.
    pub(super) async fn open(connector: Connector, address: BrokerAddress) -> io::Result<Self> {
        Self::open_within(connector, address, CONNECT_TIMEOUT).await
    }

    pub(super) async fn open_within(connector: Connector, address: BrokerAddress, limit: Duration) -> io::Result<Self> {
        timeout(limit, async {
            let mut connection = Self {
                socket: Socket::connect(&connector, address).await?,
                session: ClientSession::new(connector.client_id()),
                connector,
                renew_at: None,
                output: BytesMut::new(),
                written: 0,
                input: Bytes::new(),
                unread_start: 0,
                unread_end: 0,
            };
            let response = connection.exchange(&ApiVersions::request(), ApiVersions::REQUEST_VERSION).await?;
            let rejected = |code| io::Error::other(format!("ApiVersions: {code}"));
            connection.session.versions = ApiVersions::from_response(response).map_err(rejected)?;
            connection.authenticate().await?;
            Ok(connection)
        })
        .await
    }

    /// Returns whether [`Self::renew_session`] must precede the next request.
    pub(super) fn is_session_expiring(&self) -> bool {
        self.renew_at.is_some_and(|time| Instant::now() >= time)
    }

    /// Authenticates again (KIP-368). No request may be in flight.
    pub(super) async fn renew_session(&mut self) -> io::Result<()> {
        timeout(REQUEST_TIMEOUT, self.authenticate()).await
    }

    async fn authenticate(&mut self) -> io::Result<()> {
        let Some(credentials) = self.connector.sasl().map(Arc::clone) else { return Ok(()) };
        let failed = |error| io::Error::other(credentials.explain(error));
        let starter = Arc::clone(&credentials);
        let mut login = glommio::executor().spawn_blocking(move || starter.start()).await.map_err(io::Error::other)?;
        let response = self.exchange(&login.handshake(), SaslLogin::HANDSHAKE_VERSION).await?;
        let mut request = login.accept_handshake(response).map_err(failed)?;
        let version = self.version(ApiKey::SaslAuthenticate)?;
        self.renew_at = loop {
            let response = self.exchange(&request, version).await?;
            let lifetime_ms = response.session_lifetime_ms;
            // SCRAM hashes the password thousands of times, which would delay the other clients of this thread.
            let advance = move || (login.advance(&response, &mut SaltedPasswordCache::default()), login);
            let step;
            (step, login) = glommio::executor().spawn_blocking(advance).await;
            match step.map_err(failed)? {
                Some(next) => request = next,
                None => break renewal_time(lifetime_ms),
            }
        };
        Ok(())
    }

    /// Returns the highest common version of an API that identifies topics by name.
    pub(super) fn version(&self, api: ApiKey) -> io::Result<i16> {
        let unsupported =
            || io::Error::new(io::ErrorKind::Unsupported, format!("the broker does not support {}", api.name()));
        self.session.versions.highest_with_topic_names(api).ok_or_else(unsupported)
    }

    /// Sends a request and waits at most `limit` for its response.
    pub(super) async fn call<R: Request>(&mut self, request: &R, limit: Duration) -> io::Result<R::Response> {
        let version = self.version(R::KEY)?;
        if self.is_session_expiring() {
            self.renew_session().await?;
        }
        timeout(limit, self.exchange(request, version)).await
    }

    async fn exchange<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        let frame = self.session.encode(request, version).map_err(io::Error::other)?;
        self.output.extend_from_slice(&frame);
        future::poll_fn(|cx| self.poll_flush(cx)).await?;
        let frame = future::poll_fn(|cx| self.poll_response(cx)).await?;
        self.session.decode::<R>(&frame, version).map_err(io::Error::other)
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.output.is_empty()
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.output.len() {
            self.written += ready!(self.socket.poll_write(cx, &self.output[self.written..]))?;
        }
        ready!(self.socket.poll_flush(cx))?;
        self.output.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    /// Returns the next response without its length prefix.
    pub(super) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        loop {
            let unread = &self.input[self.unread_start..self.unread_end];
            let length = unread.first_chunk().map(|prefix| response_length(*prefix)).transpose();
            let frame_len = LENGTH_BYTES + length.map_err(io::Error::other)?.unwrap_or(0);
            if unread.len() >= frame_len {
                let start = self.unread_start;
                self.unread_start += frame_len;
                return Poll::Ready(Ok(self.input.slice(start + LENGTH_BYTES..self.unread_start)));
            }
            if ready!(self.poll_read(frame_len, cx))? == 0 {
                return Poll::Ready(Err(io::Error::other("the broker closed the connection")));
            }
        }
    }

    /// Reads more of a frame of `frame_len` bytes, which begins at `unread_start`.
    fn poll_read(&mut self, frame_len: usize, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut input = BytesMut::from(mem::take(&mut self.input));
        if self.unread_start > 0 {
            input.copy_within(self.unread_start..self.unread_end, 0);
            self.unread_end -= mem::take(&mut self.unread_start);
        }
        if input.len() < frame_len {
            input.resize(frame_len.max(INPUT_BYTES_MIN), 0);
        }
        let read = self.socket.poll_read(cx, &mut input[self.unread_end..]);
        self.input = input.freeze();
        read.map_ok(|len| {
            self.unread_end += len;
            len
        })
    }
}
