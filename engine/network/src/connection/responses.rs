//! Sends a connection's responses in request order.
//!
//! The responses to consecutive produce requests that are complete at the same time share one send. A response that
//! counts against a memory budget is sent in chunks, so that a client that stops reading can be detected.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Instant, now, poll_started_at, sleep, sleep_until, timeout, yield_to_io};
use sakia_protocol::api::ApiKey;
use usize_cast::FromUsize;

use super::{CloseReason, CompletedRequest, Connection, InFlightRequest, RequestHandler, Response, SendPriority};
use crate::handler_memory::ConnectionMemory;
use crate::response_memory::ResponsePermit;

/// A client that accepts no chunk of a response for this long is disconnected if other requests are waiting for the
/// memory that the response holds. Otherwise the limit is `connections.max.idle.ms`, as in Kafka, because a consumer
/// may be busy processing earlier records.
const SEND_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// While other requests cannot proceed without the memory that a connection holds, its client must accept a chunk
/// within this time, and the whole response within `CONTENDED_SEND_TIMEOUT`. That is the case while they wait for
/// handler memory, and while the response memory is overdrawn.
const CONTENDED_STALL_TIMEOUT: Duration = Duration::from_secs(5);
const CONTENDED_SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The chunk size for responses read from tiered storage. The shard does nothing else while the kernel copies a chunk,
/// so this bounds the delay that such responses add to produce and replication traffic.
const REMOTE_SEND_CHUNK_BYTES: usize = 64 << 10;

/// The number of bytes of a consumer's fetch response that are passed to the socket at once.
pub(super) const SEND_CHUNK_BYTES: usize = 256 << 10;

/// No further response is added to a send that has reached this size.
const COMBINED_SEND_BYTES_MAX: usize = 64 << 10;

/// Sends responses until the connection must be closed, and returns the reason if it is to be logged. It also returns
/// once the connection is draining and all responses have been sent.
pub(super) async fn write_responses(
    connection: &Connection,
    handler: &impl RequestHandler,
    memory: &ConnectionMemory,
) -> Option<String> {
    let mut writer =
        ResponseWriter { connection, handler, memory, buffers: Vec::new(), unsent: Vec::new(), free_since: now() };
    loop {
        match writer.write_next().await {
            Ok(()) => {
                connection.is_sending.set(false);
                connection.wake_reader();
            }
            Err(CloseReason::Disconnected) => return None,
            Err(CloseReason::Rejected(reason)) => return Some(reason),
        }
    }
}

struct ResponseWriter<'a, H> {
    connection: &'a Connection,
    handler: &'a H,
    memory: &'a ConnectionMemory,
    /// The buffers of the next send.
    buffers: Vec<Bytes>,
    /// The requests that the next send completes, each with the size of its response.
    unsent: Vec<(InFlightRequest, usize)>,
    /// When the previous response stopped holding up the next one.
    free_since: Instant,
}

impl<H: RequestHandler> ResponseWriter<'_, H> {
    /// Waits for the next response and sends it, together with any that can be combined with it.
    async fn write_next(&mut self) -> Result<(), CloseReason> {
        let connection = self.connection;
        let mut next = poll_fn(|cx| match connection.poll_response(cx, |_| true) {
            Poll::Pending if connection.is_drained() => Poll::Ready(Err(CloseReason::Disconnected)),
            next => next.map(Ok),
        })
        .await?;
        let ready_at = now();
        let mut bytes = 0;
        loop {
            let (request, response) = next;
            let length = response.length();
            let is_counted = self.count_response(&request, &response, length);
            match response {
                Response::Frame(buffers) if is_counted => {
                    self.flush(ready_at).await?;
                    send_in_chunks(connection, self.memory, buffers, &SendPriority::Normal, None).await?;
                }
                Response::Frame(buffers) if self.buffers.is_empty() => self.buffers = buffers,
                Response::Frame(buffers) => self.buffers.extend(buffers),
                Response::NoResponse => {}
                Response::BudgetedFrame(buffers, permit, priority) => {
                    self.flush(ready_at).await?;
                    send_in_chunks(connection, self.memory, buffers, &priority, Some(&permit)).await?;
                }
                Response::Close(reason) => {
                    self.flush(ready_at).await?;
                    return Err(CloseReason::Rejected(reason));
                }
            }
            self.unsent.push((request, length));
            bytes += length;
            // A produce request has done its work when it was started, so polling it only collects the result. Any
            // other request would begin its work, and could then hold resources while the send keeps it from running.
            let may_combine = |key| key == ApiKey::Produce && bytes < COMBINED_SEND_BYTES_MAX;
            match poll_fn(|cx| Poll::Ready(connection.poll_response(cx, may_combine))).await {
                Poll::Ready(ready) => next = ready,
                Poll::Pending => return self.flush(ready_at).await,
            }
        }
    }

    /// Counts a response against the handler memory budget, and returns whether it is large enough for that.
    fn count_response(&self, request: &InFlightRequest, response: &Response, length: usize) -> bool {
        let mut bytes = match response {
            Response::BudgetedFrame(_, held, _) => length.saturating_sub(held.permit.amount()),
            _ => length,
        };
        if request.label.api_key == ApiKey::Fetch {
            // Records belong to other pools, and the handler has reserved the rest.
            bytes = bytes.min(self.memory.reserved_bytes(request.position));
        }
        self.memory.count_response(request.position, bytes)
    }

    /// Sends the collected buffers and reports their requests as completed.
    async fn flush(&mut self, ready_at: Instant) -> Result<(), CloseReason> {
        if self.unsent.is_empty() {
            return Ok(());
        }
        let buffers = std::mem::take(&mut self.buffers);
        match either(self.connection.transport.send_all(buffers), wait_until_blocking_others(self.memory)).await {
            Either::Left(sent) => sent.map_err(|_| CloseReason::Disconnected)?,
            Either::Right(()) => return Err(reject_slow_client(self.memory)),
        };
        let sent_at = poll_started_at().max(ready_at);
        for (InFlightRequest { label, position, bytes, arrived_at, stats }, length) in self.unsent.drain(..) {
            self.memory.complete(position);
            let remote_time = stats.remote_time.get();
            let completed = CompletedRequest {
                api_key: label.api_key,
                is_from_follower: stats.is_from_follower.get(),
                is_from_shared_fetcher: stats.is_from_shared_fetcher.get(),
                total_time: sent_at - arrived_at,
                local_time: (ready_at - arrived_at.max(self.free_since)).saturating_sub(remote_time),
                remote_time,
                send_time: sent_at - ready_at,
                errors: stats.errors.take(),
                received_bytes: u64::from_usize(bytes),
                sent_bytes: u64::from_usize(length),
            };
            // The later responses of a combined send have waited for this one.
            self.free_since = self.free_since.max(ready_at);
            self.handler.on_request_completed(&completed);
            if self.handler.placement().is_some() {
                self.connection.load.borrow_mut().record(&completed, sent_at);
            }
            self.connection.recycle_stats(stats);
        }
        self.free_since = sent_at;
        self.connection.last_active_at.set(sent_at);
        Ok(())
    }
}

impl Connection {
    /// Polls the response of the oldest request if `may_poll` accepts its API key, and dequeues it when it is ready.
    ///
    /// No waker is registered while the queue is empty, because the reader runs earlier in the same task.
    fn poll_response(
        &self,
        cx: &mut Context<'_>,
        may_poll: impl FnOnce(ApiKey) -> bool,
    ) -> Poll<(InFlightRequest, Response)> {
        // Only the connection's own task uses the queue, so the response cannot reach it while it is borrowed.
        let mut queue = self.in_flight.borrow_mut();
        let Some(oldest) = queue.front_mut().filter(|oldest| may_poll(oldest.request.label.api_key)) else {
            return Poll::Pending;
        };
        oldest.queued_guard = None;
        self.active_request.replace(Some(oldest.request.label.clone()));
        let response = std::task::ready!(oldest.response.as_mut().poll(cx));
        let request = queue.pop_front().expect("the oldest request was just polled").request;
        self.in_flight_bytes.set(self.in_flight_bytes.get() - request.bytes);
        self.is_sending.set(true);
        self.wake_reader();
        Poll::Ready((request, response))
    }

    fn is_drained(&self) -> bool {
        self.is_draining.get() && self.in_flight.borrow().is_empty()
    }
}

/// Completes when a send has taken too long, while others wait for memory that the connection's later requests hold.
async fn wait_until_blocking_others(memory: &ConnectionMemory) {
    // Most sends need no timer. No waker is needed either, because the reader reserves memory earlier in the same task.
    poll_fn(|_| if memory.has_reservations() { Poll::Ready(()) } else { Poll::Pending }).await;
    loop {
        sleep(CONTENDED_STALL_TIMEOUT).await;
        if memory.is_contended() {
            return;
        }
    }
}

fn reject_slow_client(memory: &ConnectionMemory) -> CloseReason {
    memory.report_slow_client();
    let reason = "the client was slow to read its responses while other requests waited for the handler memory";
    CloseReason::Rejected(reason.to_owned())
}

fn reject_slow_consumer(held: &ResponsePermit) -> CloseReason {
    held.memory.gauge.record_reached();
    let reason = "the client was slow to read its responses while other fetches needed the response memory";
    CloseReason::Rejected(reason.to_owned())
}

/// Fails if other requests cannot proceed without the memory that a slow client holds.
fn check_contention(memory: &ConnectionMemory, permit: Option<&ResponsePermit>) -> Result<(), CloseReason> {
    match permit {
        _ if memory.is_contended() => Err(reject_slow_client(memory)),
        Some(held) if held.memory.is_denying_fetches() => Err(reject_slow_consumer(held)),
        _ => Ok(()),
    }
}

/// Sends a response that counts against a memory budget, one chunk at a time.
///
/// The send is abandoned if the client accepts no chunk for the idle timeout, or is too slow while other requests wait
/// for the memory. The stream is then in the middle of a frame, so the caller must close it.
async fn send_in_chunks(
    connection: &Connection,
    memory: &ConnectionMemory,
    buffers: Vec<Bytes>,
    priority: &SendPriority,
    permit: Option<&ResponsePermit>,
) -> Result<(), CloseReason> {
    let idle_timeout = connection.limits.idle_timeout;
    let deadline = now() + CONTENDED_SEND_TIMEOUT;
    let chunk_bytes =
        if matches!(priority, SendPriority::Throttled(_)) { REMOTE_SEND_CHUNK_BYTES } else { SEND_CHUNK_BYTES };
    for chunk in chunks(buffers, chunk_bytes) {
        wait_for_turn(priority).await;
        let started_at = now();
        if started_at >= deadline {
            check_contention(memory, permit)?;
        }
        let mut sending = pin!(connection.transport.send_all(chunk));
        let sent = loop {
            if let Ok(sent) = timeout(CONTENDED_STALL_TIMEOUT.min(idle_timeout), sending.as_mut()).await {
                break sent;
            }
            check_contention(memory, permit)?;
            let stalled = now() - started_at;
            if let Some(held) = permit.filter(|held| stalled >= SEND_STALL_TIMEOUT && held.permit.has_waiters()) {
                return Err(reject_slow_consumer(held));
            }
            if stalled >= idle_timeout {
                let reason = format!("the client did not read its response for {} s", stalled.as_secs());
                return Err(CloseReason::Rejected(reason));
            }
        };
        sent.map_err(|_| CloseReason::Disconnected)?;
        connection.last_active_at.set(now());
    }
    Ok(())
}

/// Waits until the next chunk of a response with this priority may be sent.
async fn wait_for_turn(priority: &SendPriority) {
    match priority {
        SendPriority::Normal => {}
        SendPriority::Background(turn) => {
            // Other tasks that yield share one queue with this one, and must not wait behind every consumer.
            let _turn = turn.acquire_one().await;
            yield_to_io().await;
        }
        SendPriority::Throttled(throttle) => {
            yield_to_io().await;
            while let Some(until) = throttle.paused_until(now()) {
                sleep_until(until).await;
                yield_to_io().await;
            }
        }
    }
}

/// Splits and merges buffers into chunks of at most `chunk_bytes`, without copying.
fn chunks(buffers: Vec<Bytes>, chunk_bytes: usize) -> impl Iterator<Item = Vec<Bytes>> {
    let mut buffers = buffers.into_iter();
    let mut remainder = Bytes::new();
    std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        let mut capacity = chunk_bytes;
        while capacity > 0 {
            if remainder.is_empty() {
                let Some(buffer) = buffers.next() else { break };
                remainder = buffer;
            }
            let part = remainder.split_to(remainder.len().min(capacity));
            capacity -= part.len();
            chunk.push(part);
        }
        (!chunk.is_empty()).then_some(chunk)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_preserve_the_bytes_and_respect_the_size_limit() {
        let large: Vec<u8> = (0..3 * SEND_CHUNK_BYTES + 5).map(|n| u8::try_from(n % 251).unwrap()).collect();
        let buffers = vec![Bytes::from_static(b"head"), Bytes::new(), Bytes::from(large), Bytes::from_static(b"tail")];
        let expected = buffers.concat();
        let chunks: Vec<Vec<u8>> = chunks(buffers, SEND_CHUNK_BYTES).map(|chunk| chunk.concat()).collect();
        assert!(chunks.iter().all(|chunk| (1..=SEND_CHUNK_BYTES).contains(&chunk.len())));
        assert_eq!(chunks.len(), 4);
        assert_eq!(chunks.concat(), expected);
    }
}
