//! Runs on their way to the controller: one OpenRun at a time, with everything that leaders opened meanwhile (R14).
//!
//! Invariant: a run is proposed only for the stream of the present registration. That it stands shows in the metadata; the codes here
//! only say whether to try again.

use std::cell::RefCell;
use std::rc::Rc;

use sakia_controller::command::NewRun;
use sakia_io::sync::notify::Wake;
use sakia_io::{Class, Reply, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId};
use sakia_protocol::messages::open_run;
use sakia_protocol::messages::open_run::OpenRunRequest;
use sakia_protocol::messages::stream_floor::StreamFloorRequest;
use tracing::warn;

use super::Broker;
use super::controllers::Line;
use crate::cluster::messages::RunPlace;
use crate::cluster::proposals::{ALTER_PARTITION_MAX, PROPOSALS_PER_REQUEST_MAX};

type Waiting = (RunPlace, NewRun, Reply<ErrorCode>);

/// Runs that wait for the next request: at most one for each partition that is led here.
#[derive(Default)]
pub(super) struct Runs {
    waiting: RefCell<Vec<Waiting>>,
    wake: Wake,
}

impl Runs {
    pub(super) fn add(&self, place: RunPlace, run: NewRun, reply: Reply<ErrorCode>) {
        self.waiting.borrow_mut().push((place, run, reply));
        self.wake.wake();
    }

    /// What goes with the next request.
    fn take(&self) -> Vec<Waiting> {
        let mut waiting = self.waiting.borrow_mut();
        let count = waiting.len().min(PROPOSALS_PER_REQUEST_MAX);
        let taken = waiting.drain(..count).collect();
        if !waiting.is_empty() {
            self.wake.wake();
        }
        taken
    }
}

impl Broker {
    /// Sends what leaders open, for ever.
    pub(super) async fn send_runs(self: Rc<Self>) {
        loop {
            self.runs.wake.wait().await;
            let epoch = self.registration.get();
            let (present, late): (Vec<Waiting>, Vec<Waiting>) =
                self.runs.take().into_iter().partition(|(place, ..)| Some(place.broker_epoch) == epoch);
            for (.., reply) in late {
                let _ = reply.send(ErrorCode::StaleBrokerEpoch);
            }
            if present.is_empty() {
                continue;
            }
            let codes = self.ask_for_runs(&present).await;
            for ((.., reply), code) in present.into_iter().zip(codes) {
                // The partition may have another leader by now.
                let _ = reply.send(code);
            }
        }
    }

    /// Asks whether objects of the gapless stream may be deleted below a number.
    pub(super) fn ask_for_floor(self: &Rc<Self>, broker_epoch: BrokerEpoch, floor: u64, reply: Reply<ErrorCode>) {
        let broker = self.clone();
        spawn(Class::Background, async move {
            let request = StreamFloorRequest {
                broker_id: broker.settings.node_id.get(),
                broker_epoch: broker_epoch.get(),
                floor: i64::try_from(floor).expect("objects are numbered below 2^63"),
            };
            let answer = broker.controllers.call(Line::Internal, &request, 0, ALTER_PARTITION_MAX).await;
            let code = answer.map_or(ErrorCode::NetworkException, |answer| ErrorCode::from_wire(answer.error_code));
            // The combiner may be stopping.
            let _ = reply.send(code);
        })
        .detach();
    }

    async fn ask_for_runs(&self, runs: &[Waiting]) -> Vec<ErrorCode> {
        let all = |code| vec![code; runs.len()];
        let Some(request) = request(self.settings.node_id, runs) else { return Vec::new() };
        match self.controllers.call(Line::Internal, &request, 0, ALTER_PARTITION_MAX).await {
            Ok(answer) => match ErrorCode::from_wire(answer.error_code) {
                ErrorCode::None if answer.run_error_codes.len() == runs.len() => {
                    answer.run_error_codes.into_iter().map(ErrorCode::from_wire).collect()
                }
                ErrorCode::None => all(ErrorCode::UnknownServerError),
                code => all(code),
            },
            Err(error) => {
                warn!(%error, partitions = runs.len(), "OpenRun was not answered");
                all(ErrorCode::NetworkException)
            }
        }
    }
}

/// Runs of one stream as a request.
fn request(broker: BrokerId, runs: &[Waiting]) -> Option<OpenRunRequest> {
    let (place, ..) = runs.first()?;
    let number = |object: u64| i64::try_from(object).expect("objects are numbered below 2^63");
    let row = |(place, run, _): &Waiting| open_run::NewRun {
        topic_id: run.key.topic_id,
        partition_index: run.key.partition.get(),
        leader_epoch: run.leader_epoch.get(),
        first_object: number(place.first_object),
        start_offset: run.start.get(),
        log_start_offset: run.log_start.get(),
        tiered_offset: run.elsewhere.get(),
    };
    Some(OpenRunRequest {
        broker_id: broker.get(),
        broker_epoch: place.broker_epoch.get(),
        incarnation_id: place.incarnation,
        bucket: i8::try_from(place.bucket).expect("buckets are numbered below BUCKETS_MAX"),
        runs: runs.iter().map(row).collect(),
    })
}
