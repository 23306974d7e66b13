//! One call to a coordinator, in a form that can run on a shard or on the blocking pool.

use sakia_coordinator::{AppendNumber, Clock, Effects, StateMachine, Step, Ticket};
use sakia_protocol::api::error::ErrorCode;

use super::writer::EncodedAppend;

type Operation<M> = Box<dyn FnOnce(&mut M, Clock) -> Effects<M> + Send>;

/// The cause of a step.
pub(super) enum CoordinatorEvent<M: StateMachine> {
    Request(Ticket, M::Request),
    AppendFinished(AppendNumber, Result<(), ErrorCode>),
    /// Fires the timers that were due at this time, when the event was queued. With a later time, it could expire
    /// members whose heartbeats are waiting behind it.
    Timer(Clock),
    /// A call that is specific to one kind of coordinator.
    Operation(OperationCost, Operation<M>),
}

/// How the time for an operation grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationCost {
    Constant,
    /// It visits the coordinator's whole state.
    Scan,
    Unbounded,
}

/// The [`Effects`] of a step, with the records encoded.
pub(super) struct StepOutcome<M: StateMachine> {
    pub(super) responses: Vec<(Ticket, M::Response)>,
    pub(super) appends: Vec<EncodedAppend>,
    pub(super) commands: Vec<M::Command>,
    pub(super) reload: bool,
}

impl<M: StateMachine> CoordinatorEvent<M> {
    pub(super) fn is_expensive(&self, coordinator: &M) -> bool {
        coordinator.is_expensive(match self {
            Self::Request(_, request) => Step::Request(request),
            Self::AppendFinished(number, _) => Step::AppendFinished(*number),
            Self::Timer(queued) => Step::Timer(queued.now),
            Self::Operation(OperationCost::Scan, _) => Step::Scan,
            Self::Operation(cost, _) => return *cost == OperationCost::Unbounded,
        })
    }

    pub(super) fn run(self, coordinator: &mut M, clock: Clock) -> StepOutcome<M> {
        let Effects { responses, appends, commands, reload } = match self {
            Self::Request(ticket, request) => coordinator.handle(ticket, request, clock),
            Self::AppendFinished(number, result) => coordinator.append_finished(number, result, clock),
            Self::Timer(queued) => coordinator.on_timer(queued),
            Self::Operation(_, operation) => operation(coordinator, clock),
        };
        let appends = appends.into_iter().map(|append| EncodedAppend::new(&append, clock.wall_ms)).collect();
        StepOutcome { responses, appends, commands, reload }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_coordinator::StateBudget;
    use sakia_coordinator::transaction::{TransactionCoordinator, TransactionCoordinatorConfig, TransactionRequest};

    use super::*;

    fn at(seconds: u32) -> Clock {
        Clock { now: Duration::from_secs(seconds.into()), wall_ms: 1_000_000 + i64::from(seconds) * 1000 }
    }

    #[test]
    fn delayed_timer_expires_only_what_was_due_when_it_was_queued() {
        let timeout = Duration::from_secs(10);
        let memory = StateBudget::default();
        let config = TransactionCoordinatorConfig { max_timeout: timeout, id_expiration: timeout, memory };
        let mut coordinator = TransactionCoordinator::new(config, 1);
        let init = TransactionRequest::InitProducerId {
            transactional_id: "id".to_owned(),
            timeout_ms: 1000,
            expected: None,
            unused_producer_id: 1,
        };
        let mut run =
            |event: CoordinatorEvent<TransactionCoordinator>, seconds| event.run(&mut coordinator, at(seconds));
        let number = run(CoordinatorEvent::Request(Ticket(0), init), 0).appends[0].number;
        run(CoordinatorEvent::AppendFinished(number, Ok(())), 0);
        assert_eq!(run(CoordinatorEvent::Timer(at(5)), 60).appends.len(), 0);
        assert_eq!(run(CoordinatorEvent::Timer(at(60)), 60).appends.len(), 1);
    }
}
