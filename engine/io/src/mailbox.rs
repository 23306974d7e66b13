//! A bounded multi-producer, single-consumer channel between shards and threads.
//!
//! When the mailbox is full, `try_send` fails and `send` waits. Waiting senders are served in FIFO order. The receiver
//! is woken only if it is waiting, so a burst of messages costs one wakeup, and `try_send_without_wake` costs none.
//!
//! Each call takes the lock once, or twice if it waits. Nothing is allocated once the queue has grown to its working
//! size.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

pub struct Sender<T>(Arc<Shared<T>>);
pub struct Receiver<T>(Arc<Shared<T>>);

#[derive(PartialEq, Eq, thiserror::Error)]
pub enum TrySendError<T> {
    #[error("the mailbox is full")]
    Full(T),
    #[error("the mailbox is closed")]
    Closed(T),
}

#[derive(PartialEq, Eq, thiserror::Error)]
#[error("the mailbox is closed")]
pub struct Closed<T>(pub T);

// These implementations are manual so that `T` does not need to implement `Debug`.
impl<T> fmt::Debug for TrySendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TrySendError::Full(_) => "Full(..)",
            TrySendError::Closed(_) => "Closed(..)",
        })
    }
}

impl<T> fmt::Debug for Closed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Closed(..)")
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sender")
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Receiver")
    }
}

/// Whether a send wakes a waiting receiver.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rouse {
    Yes,
    No,
}

struct Shared<T> {
    bound: usize,
    state: Mutex<State<T>>,
}

struct State<T> {
    values: VecDeque<T>,
    receiver: Option<Waker>,
    /// Senders that are waiting for capacity, in FIFO order, each with its ticket.
    waiting: VecDeque<(u64, Waker)>,
    next_ticket: u64,
    senders: usize,
    receiver_gone: bool,
}

/// Creates a mailbox that holds up to `capacity` values.
///
/// # Panics
/// Panics if `capacity` is zero.
pub fn mailbox<T: Send>(bound: usize) -> (Sender<T>, Receiver<T>) {
    assert!(bound > 0, "mailbox capacity must be greater than zero");
    let state = State {
        values: VecDeque::new(),
        receiver: None,
        waiting: VecDeque::new(),
        next_ticket: 0,
        senders: 1,
        receiver_gone: false,
    };
    let shared = Arc::new(Shared { bound, state: Mutex::new(state) });
    (Sender(Arc::clone(&shared)), Receiver(shared))
}

impl<T> Shared<T> {
    fn locked(&self) -> MutexGuard<'_, State<T>> {
        // No caller code runs under this lock, so poisoning is ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the longest-waiting sender if there is spare capacity.
    fn wake_sender(&self) {
        let woken = {
            let mut state = self.locked();
            if state.values.len() < self.bound { state.waiting.pop_front() } else { None }
        };
        if let Some((_, waker)) = woken {
            waker.wake();
        }
    }

    fn put(&self, mut state: MutexGuard<'_, State<T>>, value: T, rouse: Rouse) {
        state.values.push_back(value);
        assert!(state.values.len() <= self.bound, "mailbox exceeded its capacity");
        let receiver = if rouse == Rouse::Yes { state.receiver.take() } else { None };
        drop(state);
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }
}

impl<T: Send> Sender<T> {
    /// Sends a value without waiting.
    ///
    /// # Errors
    /// Returns the value if the mailbox is full or the receiver was dropped.
    pub fn try_send(&self, value: T) -> Result<(), TrySendError<T>> {
        self.try_put(value, Rouse::Yes)
    }

    /// Enqueues a value without waking the receiver, which sees it after the next wakeup or on its next poll.
    ///
    /// Use this when the receiver is known to poll soon. Waking another thread costs more than handling most messages.
    ///
    /// # Errors
    /// Returns the value if the mailbox is full or the receiver was dropped.
    pub fn try_leave(&self, value: T) -> Result<(), TrySendError<T>> {
        self.try_put(value, Rouse::No)
    }

    fn try_put(&self, value: T, rouse: Rouse) -> Result<(), TrySendError<T>> {
        let state = self.0.locked();
        if state.receiver_gone {
            return Err(TrySendError::Closed(value));
        }
        if state.values.len() >= self.0.bound {
            return Err(TrySendError::Full(value));
        }
        self.0.put(state, value, rouse);
        Ok(())
    }

    /// Wakes the receiver if it is waiting, so that it sees values from `try_send_without_wake`.
    pub fn rouse(&self) {
        let receiver = self.0.locked().receiver.take();
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }

    /// Sends a value, waiting for capacity. If the future is dropped before it completes, the value is not sent.
    ///
    /// # Errors
    /// Returns the value if the receiver was dropped.
    pub async fn send(&self, value: T) -> Result<(), Closed<T>> {
        let mut sending = Sending { shared: &self.0, value: Some(value), ticket: None };
        poll_fn(|cx| sending.poll(cx)).await
    }

    /// Returns the number of queued values.
    pub fn len(&self) -> usize {
        self.0.locked().values.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.locked().senders += 1;
        Sender(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let receiver = {
            let mut state = self.0.locked();
            state.senders -= 1;
            if state.senders == 0 { state.receiver.take() } else { None }
        };
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }
}

/// The state of a pending `send`.
struct Sending<'a, T> {
    shared: &'a Shared<T>,
    value: Option<T>,
    ticket: Option<u64>,
}

impl<T> Sending<'_, T> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Closed<T>>> {
        let mut state = self.shared.locked();
        if state.receiver_gone {
            self.ticket = None;
            return Poll::Ready(Err(Closed(self.value.take().expect("send polled after completion"))));
        }
        // A sender may proceed if it was woken (its ticket has left the wait list), or if it is new and no other sender
        // is waiting.
        let at = self.ticket.and_then(|ticket| state.waiting.iter().position(|(other, _)| *other == ticket));
        let is_turn = if self.ticket.is_some() { at.is_none() } else { state.waiting.is_empty() };
        if is_turn && state.values.len() < self.shared.bound {
            self.ticket = None;
            let value = self.value.take().expect("send polled after completion");
            self.shared.put(state, value, Rouse::Yes);
            // More than one slot may have been freed, so pass the wakeup on.
            self.shared.wake_sender();
            return Poll::Ready(Ok(()));
        }
        match (at, self.ticket) {
            (Some(at), _) => state.waiting[at].1.clone_from(cx.waker()),
            (None, Some(ticket)) => state.waiting.push_front((ticket, cx.waker().clone())),
            (None, None) => {
                let ticket = state.next_ticket;
                state.next_ticket += 1;
                state.waiting.push_back((ticket, cx.waker().clone()));
                self.ticket = Some(ticket);
            }
        }
        Poll::Pending
    }
}

impl<T> Drop for Sending<'_, T> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        self.shared.locked().waiting.retain(|(other, _)| *other != ticket);
        // This sender may have been woken for a slot that it will not use, so pass the wakeup on.
        self.shared.wake_sender();
    }
}

impl<T: Send> Receiver<T> {
    /// Receives the next value, or `None` once the mailbox is empty and all senders were dropped. This method is cancel
    /// safe.
    pub async fn recv(&mut self) -> Option<T> {
        let value = poll_fn(|cx| self.poll_with(cx, |values| values.pop_front())).await;
        self.0.wake_sender();
        value
    }

    /// Appends between 1 and `max` values to `into` and returns their count. Returns 0 once the mailbox is empty and
    /// all senders were dropped.
    pub async fn recv_many(&mut self, into: &mut Vec<T>, max: usize) -> usize {
        assert!(max > 0, "max must be greater than zero");
        let taken = poll_fn(|cx| {
            self.poll_with(cx, |values| {
                let count = values.len().min(max);
                into.extend(values.drain(..count));
                (count > 0).then_some(count)
            })
        })
        .await;
        // One wakeup is enough, because each woken sender wakes the next while there is capacity.
        self.0.wake_sender();
        taken.unwrap_or(0)
    }

    pub fn try_recv(&mut self) -> Option<T> {
        let value = self.0.locked().values.pop_front();
        if value.is_some() {
            self.0.wake_sender();
        }
        value
    }

    pub fn len(&self) -> usize {
        self.0.locked().values.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn poll_with<R>(
        &mut self,
        cx: &mut Context<'_>,
        take: impl FnOnce(&mut VecDeque<T>) -> Option<R>,
    ) -> Poll<Option<R>> {
        let mut state = self.0.locked();
        if let Some(taken) = take(&mut state.values) {
            return Poll::Ready(Some(taken));
        }
        if state.senders == 0 {
            return Poll::Ready(None);
        }
        state.receiver = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let (values, waiting) = {
            let mut state = self.0.locked();
            state.receiver_gone = true;
            state.receiver = None;
            (std::mem::take(&mut state.values), std::mem::take(&mut state.waiting))
        };
        // Drop the values outside the lock, because a value's destructor may wake other tasks.
        drop(values);
        waiting.into_iter().for_each(|(_, waker)| waker.wake());
    }
}
