//! Accepts connections, enforces the connection quotas and serves each connection in its own task.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_io::{Listener, Stream, TaskPriority, now, sleep, spawn};
use tracing::warn;

use crate::close_log::CloseLog;
use crate::connection::{Connection, ConnectionLimits, ListenerInfo, RequestHandler, serve};
use crate::connection_quotas::{ConnectionPermit, ConnectionPolicy, ConnectionQuotas, ConnectionRejection};
use crate::metrics::ConnectionMetrics;
use crate::request_memory::RequestMemory;

/// The delay after a failed accept, which keeps a persistent error from occupying the shard.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);

/// The maximum number of throttled connections that one shard holds open. Further ones are closed without a delay.
const DELAYED_CLOSES_MAX: usize = 64;

/// The limits and the process-wide state of an [`Acceptor`].
pub struct AcceptorConfig {
    /// The limits of each connection.
    pub limits: ConnectionLimits,
    /// The memory budget for the requests of all shards.
    pub request_memory: RequestMemory,
    /// Returns the current limits on the number and the rate of connections.
    pub connection_policy: Box<dyn Fn() -> ConnectionPolicy>,
    /// The connection counts and rates of all shards.
    pub connection_quotas: ConnectionQuotas,
    /// The ID of the next connection on any shard. A later connection always has a greater ID.
    pub next_connection_id: Arc<AtomicU64>,
    /// The connection metrics, if the process exports them.
    pub metrics: Option<ConnectionMetrics>,
}

/// Serves the listeners of one shard with one request handler.
pub struct Acceptor<H> {
    handler: Rc<H>,
    config: AcceptorConfig,
    close_log: Rc<CloseLog>,
    delayed_closes: Cell<usize>,
}

impl<H: RequestHandler> Acceptor<H> {
    /// Creates an acceptor. Spawn [`Self::run`] for each listener.
    #[must_use]
    pub fn new(handler: Rc<H>, config: AcceptorConfig) -> Rc<Self> {
        Rc::new(Self { handler, config, close_log: Rc::default(), delayed_closes: Cell::new(0) })
    }

    /// Accepts connections until the future is dropped. Dropping it does not close the connections that are open.
    pub async fn run(self: Rc<Self>, listener: Listener, info: ListenerInfo) {
        let info = Rc::new(info);
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.admit(stream, info.clone()).await,
                Err(error) => {
                    warn!(address = %listener.local_addr(), %error, "failed to accept a connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Serves the connection if the connection quotas allow it, and closes it otherwise.
    async fn admit(self: &Rc<Self>, stream: Stream, listener: Rc<ListenerInfo>) {
        let policy = (self.config.connection_policy)();
        let admitted =
            self.config.connection_quotas.admit(&policy, &listener.name, stream.peer().ip(), now().as_duration());
        match admitted {
            Ok((permit, delay)) => {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                self.spawn_connection(stream, listener, permit);
            }
            Err(rejection) => {
                self.close_log.warn(stream.peer(), &rejection.to_string());
                if let ConnectionRejection::AddressThrottled(delay) = rejection {
                    self.close_after(stream, delay);
                }
            }
        }
    }

    fn close_after(self: &Rc<Self>, stream: Stream, delay: Duration) {
        if self.delayed_closes.get() >= DELAYED_CLOSES_MAX {
            return;
        }
        self.delayed_closes.set(self.delayed_closes.get() + 1);
        let acceptor = self.clone();
        spawn(TaskPriority::Background, async move {
            sleep(delay).await;
            drop(stream);
            acceptor.delayed_closes.set(acceptor.delayed_closes.get() - 1);
        })
        .detach();
    }

    fn spawn_connection(self: &Rc<Self>, stream: Stream, listener: Rc<ListenerInfo>, permit: ConnectionPermit) {
        let config = &self.config;
        if let Some(metrics) = &config.metrics {
            metrics.record_opened();
        }
        let connection_id = config.next_connection_id.fetch_add(1, Ordering::Relaxed);
        let acceptor = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let Self { handler, config, close_log, .. } = &*acceptor;
            let connection = Connection::new(stream, listener, connection_id, config.limits);
            serve(connection, handler, &config.request_memory, close_log).await;
            drop(permit);
            if let Some(metrics) = &config.metrics {
                metrics.record_closed();
            }
        })
        .detach();
    }
}
