//! A consumer's connection to one broker, which is opened again after a failure.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future;
use glommio::timer::sleep;
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;

use super::{Consumer, RETRY_BACKOFF};
use crate::load::cluster::Routing;
use crate::load::connection::{Connection, OVERDUE, REQUEST_TIMEOUT};

pub(super) struct Link {
    pub consumer: Rc<Consumer>,
    pub broker: usize,
    pub connection: Option<Connection>,
}

impl Link {
    /// Sends a request for which the broker may wait `max_wait`, and refreshes the metadata while it is overdue.
    pub(super) async fn call<R: Request>(
        &mut self,
        request: &R,
        max_wait: Duration,
        routing: &Routing,
    ) -> io::Result<R::Response> {
        let slot = &mut self.connection;
        let load = &*self.consumer.worker.load;
        let address = &routing.brokers[self.broker].address;
        let exchange = async {
            let connection = match slot {
                Some(connection) => connection,
                None => slot.insert(Connection::open(load.connector.clone(), address.clone()).await?),
            };
            connection.call(request, max_wait + REQUEST_TIMEOUT).await
        };
        let refresh_when_overdue = async {
            sleep(max_wait + OVERDUE).await;
            loop {
                load.cluster.request_refresh();
                sleep(RETRY_BACKOFF).await;
            }
        };
        future::or(exchange, refresh_when_overdue).await
    }

    /// Drops the connection, and pauses the partitions that were fetched through it.
    pub(super) fn on_failure(&mut self, error: &io::Error, routing: &Routing) {
        self.connection = None;
        self.consumer.worker.thread.stats().count_error(ErrorCode::NetworkException);
        let cause = routing.brokers[self.broker].describe_failure(error);
        for target in self.consumer.targets(self.broker, &self.consumer.worker.load.cluster.routing()) {
            self.consumer.retry(target.partition, &cause);
        }
    }
}
