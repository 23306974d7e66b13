//! The future of a driver operation. The operation starts when the future is created and is cancelled if the future is
//! dropped early.
//!
//! If an operation opens a handle and its outcome is never claimed, the handle is closed.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use crate::driver::{Op, OpId, Outcome};
use crate::executor::{Core, current};

pub(crate) enum OpState {
    Waiting(Option<Waker>),
    Done(Outcome),
    /// The future was dropped. The slot stays occupied until the operation completes.
    Abandoned,
}

pub(crate) struct Operation {
    core: Rc<Core>,
    id: Option<OpId>,
}

/// Submits an operation to the current shard's driver.
pub(crate) fn submit(op: Op) -> Operation {
    let core = current();
    let id = core.operations.borrow_mut().insert(OpState::Waiting(None));
    core.disk_progress.borrow_mut().on_submit(id, &op);
    core.driver(|driver| driver.push(id, op));
    Operation { core, id: Some(id) }
}

pub(crate) fn expect_done(outcome: Outcome) -> io::Result<()> {
    match outcome {
        Outcome::Done(result) => result,
        _ => unreachable!("operation must complete with Outcome::Done"),
    }
}

impl Operation {
    /// Asks the driver to cancel the operation. The future still completes, with the operation's buffers.
    pub(crate) fn request_cancel(&self) {
        self.core.cancel(self.id.expect("operation cancelled after completion"));
    }
}

impl Future for Operation {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let id = self.id.expect("operation polled after completion");
        let mut operations = self.core.operations.borrow_mut();
        let state = operations.get_mut(id).expect("slot is occupied until the future takes the outcome");
        if let OpState::Waiting(waker) = state {
            match waker {
                Some(registered) => registered.clone_from(cx.waker()),
                None => *waker = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        let Some(OpState::Done(outcome)) = operations.remove(id) else {
            unreachable!("an operation is abandoned only when its future is dropped")
        };
        drop(operations);
        self.id = None;
        Poll::Ready(outcome)
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let done = {
            let mut operations = self.core.operations.borrow_mut();
            match operations.get_mut(id) {
                Some(state @ OpState::Waiting(_)) => {
                    let waiting = std::mem::replace(state, OpState::Abandoned);
                    drop(operations);
                    drop(waiting);
                    self.core.cancel(id);
                    None
                }
                Some(_) => operations.remove(id),
                // The shard has already stopped.
                None => None,
            }
        };
        if let Some(OpState::Done(outcome)) = done {
            self.core.dispose(outcome);
        }
    }
}
