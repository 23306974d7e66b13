//! One call to a coordinator, in a form that can run on a shard or on the blocking pool.

use std::time::Duration;

use sakia_coordinator::{AppendNumber, Clock, Effects, StateMachine, Step, Ticket};
use sakia_protocol::api::error::ErrorCode;

use super::writer::EncodedAppend;

type Operation<M> = Box<dyn FnOnce(&mut M, Clock) -> Effects<M> + Send>;

/// The cause of a step.
pub(super) enum CoordinatorEvent<M: StateMachine> {
    Request(Ticket, M::Request),
    AppendFinished(AppendNumber, Result<(), ErrorCode>),
    Timer,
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
    pub(super) fn is_expensive(&self, coordinator: &M, now: Duration) -> bool {
        coordinator.is_expensive(match self {
            Self::Request(_, request) => Step::Request(request),
            Self::AppendFinished(number, _) => Step::AppendFinished(*number),
            Self::Timer => Step::Timer(now),
            Self::Operation(OperationCost::Scan, _) => Step::Scan,
            Self::Operation(cost, _) => return *cost == OperationCost::Unbounded,
        })
    }

    pub(super) fn run(self, coordinator: &mut M, clock: Clock) -> StepOutcome<M> {
        let Effects { responses, appends, commands, reload } = match self {
            Self::Request(ticket, request) => coordinator.handle(ticket, request, clock),
            Self::AppendFinished(number, result) => coordinator.append_finished(number, result, clock),
            Self::Timer => coordinator.on_timer(clock),
            Self::Operation(_, operation) => operation(coordinator, clock),
        };
        let appends = appends.into_iter().map(|append| EncodedAppend::new(&append, clock.wall_ms)).collect();
        StepOutcome { responses, appends, commands, reload }
    }
}
