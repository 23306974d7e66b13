//! Requests of clients that the controller decides: sent on as they came, answered as it answers.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, Reply, now, sleep, spawn};
use sakia_network::peer::RpcError;
use tracing::debug;

use super::controllers::Forwarded;
use super::{Broker, Place};
use crate::cluster::controllers::ELSEWHERE_PAUSE;

/// Requests of clients on their way to the controller. At the bound further ones are answered REQUEST_TIMED_OUT at once.
const FORWARDS_MAX: usize = 256;

impl Broker {
    /// Sends a request on; the reply is the frame of the answer, or `None` if there will be none.
    pub(super) fn forward(self: &Rc<Self>, frame: Bytes, limit: Duration, reply: Reply<Option<Bytes>>) {
        let Some(place) = Place::take(&self.forwards, FORWARDS_MAX) else {
            let _ = reply.send(None);
            return;
        };
        let broker = self.clone();
        spawn(Class::Foreground, async move {
            let answer = broker.forwarded(&frame, limit).await;
            let _ = reply.send(answer);
            drop(place);
        })
        .detach();
    }

    /// Only what was not sent, or came to a controller that is not the active one, is sent again.
    async fn forwarded(&self, frame: &Bytes, limit: Duration) -> Option<Bytes> {
        let deadline = now() + limit;
        loop {
            match self.controllers.forward(frame.clone(), deadline - now()).await {
                Ok(Forwarded::Answer(answer)) => return Some(answer),
                Ok(Forwarded::Elsewhere) if now() < deadline => sleep(self.controllers.pause(ELSEWHERE_PAUSE)).await,
                Ok(Forwarded::Elsewhere) => return None,
                Err(RpcError::Unreachable { .. }) if now() < deadline => {}
                Err(error) => {
                    debug!(%error, "a request was forwarded without an answer");
                    return None;
                }
            }
        }
    }
}
