//! A bounded multi-producer, single-consumer channel between shards and threads.
//!
//! When the mailbox is full, `try_send` fails and `send` waits. Waiting senders are served in FIFO order. The receiver
//! is woken only if it is waiting, so a burst of messages costs one wakeup, and `try_send_without_wake` costs none.
//!
//! Each call takes the lock once, or twice if it waits. Nothing is allocated once the queue has grown to its working
//! size.
//!
//! [`Sender::map`] lets several modules send their own message types into one mailbox, in one order.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use crate::oneshot::{OneshotSender, oneshot};

pub struct Sender<T>(Arc<dyn Port<T>>);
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

/// Whether a send wakes a waiting receiver.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeReceiver {
    Yes,
    No,
}

struct Shared<T> {
    capacity: usize,
    state: Mutex<State<T>>,
}

struct State<T> {
    values: VecDeque<T>,
    receiver: Option<Waker>,
    /// Senders that are waiting for capacity, in FIFO order, each with its ticket.
    waiting: VecDeque<(u64, Waker)>,
    next_ticket: u64,
    senders_dropped: bool,
    closed: bool,
}

/// Creates a mailbox that holds up to `capacity` values.
///
/// # Panics
/// Panics if `capacity` is zero.
pub fn mailbox<T: Send + 'static>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    assert!(capacity > 0, "mailbox capacity must be greater than zero");
    let state = State {
        values: VecDeque::new(),
        receiver: None,
        waiting: VecDeque::new(),
        next_ticket: 0,
        senders_dropped: false,
        closed: false,
    };
    let shared = Arc::new(Shared { capacity, state: Mutex::new(state) });
    (Sender(Arc::new(Direct(Arc::clone(&shared)))), Receiver(shared))
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        // The only caller code that runs under this lock is the conversion of a mapped sender, and it runs before the
        // state changes, so poisoning is ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the longest-waiting sender if there is spare capacity.
    fn wake_sender(&self) {
        let woken = {
            let mut state = self.lock();
            if state.values.len() < self.capacity { state.waiting.pop_front() } else { None }
        };
        if let Some((_, waker)) = woken {
            waker.wake();
        }
    }

    fn put(&self, mut state: MutexGuard<'_, State<T>>, value: T, wake: WakeReceiver) {
        state.values.push_back(value);
        assert!(state.values.len() <= self.capacity, "mailbox exceeded its capacity");
        let receiver = if wake == WakeReceiver::Yes { state.receiver.take() } else { None };
        drop(state);
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }
}

/// The sending side of a mailbox, as seen by senders of `T`.
///
/// Values are passed as closures that are called only if the mailbox accepts the value. This lets [`Mapped`] convert a
/// value without having to convert it back when the mailbox is full or closed.
trait Port<T>: Send + Sync {
    fn try_put(&self, value: &mut dyn FnMut() -> T, wake: WakeReceiver) -> Result<(), TrySendError<()>>;

    /// Polls a waiting send. `ticket` identifies its place in the wait list between polls.
    fn poll_put(
        &self,
        cx: &mut Context<'_>,
        ticket: &mut Option<u64>,
        value: &mut dyn FnMut() -> T,
    ) -> Poll<Result<(), Closed<()>>>;

    fn control(&self) -> &dyn PortControl;
}

/// The operations of a [`Port`] that do not depend on the value type.
trait PortControl {
    /// Removes a cancelled send from the wait list.
    fn cancel(&self, ticket: u64);
    fn wake_receiver(&self);
    fn queued(&self) -> usize;
}

/// The port that all senders of a mailbox share. Dropping it closes the mailbox.
struct Direct<T>(Arc<Shared<T>>);

/// A port that converts each value and passes it to another sender.
struct Mapped<T, U> {
    inner: Sender<T>,
    wrap: fn(U) -> T,
}

impl<T: Send> Port<T> for Direct<T> {
    fn try_put(&self, value: &mut dyn FnMut() -> T, wake: WakeReceiver) -> Result<(), TrySendError<()>> {
        let state = self.0.lock();
        if state.closed {
            return Err(TrySendError::Closed(()));
        }
        if state.values.len() >= self.0.capacity {
            return Err(TrySendError::Full(()));
        }
        self.0.put(state, value(), wake);
        Ok(())
    }

    fn poll_put(
        &self,
        cx: &mut Context<'_>,
        ticket: &mut Option<u64>,
        value: &mut dyn FnMut() -> T,
    ) -> Poll<Result<(), Closed<()>>> {
        let mut state = self.0.lock();
        if state.closed {
            *ticket = None;
            return Poll::Ready(Err(Closed(())));
        }
        // A sender may proceed if it was woken (its ticket has left the wait list), or if it is new and no other sender
        // is waiting.
        let at = ticket.and_then(|ticket| state.waiting.iter().position(|(other, _)| *other == ticket));
        let is_next_in_queue = if ticket.is_some() { at.is_none() } else { state.waiting.is_empty() };
        if is_next_in_queue && state.values.len() < self.0.capacity {
            *ticket = None;
            self.0.put(state, value(), WakeReceiver::Yes);
            // More than one slot may have been freed, so pass the wakeup on.
            self.0.wake_sender();
            return Poll::Ready(Ok(()));
        }
        match (at, *ticket) {
            (Some(at), _) => state.waiting[at].1.clone_from(cx.waker()),
            (None, Some(ticket)) => state.waiting.push_front((ticket, cx.waker().clone())),
            (None, None) => {
                let next = state.next_ticket;
                state.next_ticket += 1;
                state.waiting.push_back((next, cx.waker().clone()));
                *ticket = Some(next);
            }
        }
        Poll::Pending
    }

    fn control(&self) -> &dyn PortControl {
        self
    }
}

impl<T> PortControl for Direct<T> {
    fn cancel(&self, ticket: u64) {
        self.0.lock().waiting.retain(|(other, _)| *other != ticket);
        // This sender may have been woken for a slot that it will not use, so pass the wakeup on.
        self.0.wake_sender();
    }

    fn wake_receiver(&self) {
        let receiver = self.0.lock().receiver.take();
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }

    fn queued(&self) -> usize {
        self.0.lock().values.len()
    }
}

impl<T> Drop for Direct<T> {
    fn drop(&mut self) {
        self.0.lock().senders_dropped = true;
        self.wake_receiver();
    }
}

impl<T, U> Port<U> for Mapped<T, U> {
    fn try_put(&self, value: &mut dyn FnMut() -> U, wake: WakeReceiver) -> Result<(), TrySendError<()>> {
        self.inner.0.try_put(&mut || (self.wrap)(value()), wake)
    }

    fn poll_put(
        &self,
        cx: &mut Context<'_>,
        ticket: &mut Option<u64>,
        value: &mut dyn FnMut() -> U,
    ) -> Poll<Result<(), Closed<()>>> {
        self.inner.0.poll_put(cx, ticket, &mut || (self.wrap)(value()))
    }

    fn control(&self) -> &dyn PortControl {
        self.inner.0.control()
    }
}

impl<T: Send> Sender<T> {
    /// Returns a sender of `U` into the same mailbox.
    ///
    /// `wrap` is applied only after the mailbox has accepted a value, so a failed send returns the original `U`. It
    /// runs under the mailbox's lock and is meant to be an enum constructor. Sending through the result does not
    /// allocate.
    pub fn map<U: 'static>(&self, wrap: fn(U) -> T) -> Sender<U>
    where
        T: 'static,
    {
        Sender(Arc::new(Mapped { inner: self.clone(), wrap }))
    }

    /// Sends a value without waiting.
    ///
    /// # Errors
    /// [`TrySendError::Full`] if the mailbox is full, or [`TrySendError::Closed`] if the receiver was dropped. Both
    /// contain the value.
    pub fn try_send(&self, value: T) -> Result<(), TrySendError<T>> {
        self.try_put(value, WakeReceiver::Yes)
    }

    /// Like [`Self::try_send`], but does not wake the receiver, which sees the value at its next wakeup or poll.
    ///
    /// Use this when the receiver is known to poll soon. Waking another thread costs more than handling most messages.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::try_send`].
    pub fn try_send_without_wake(&self, value: T) -> Result<(), TrySendError<T>> {
        self.try_put(value, WakeReceiver::No)
    }

    fn try_put(&self, value: T, wake: WakeReceiver) -> Result<(), TrySendError<T>> {
        let mut value = Some(value);
        let mut take = || value.take().expect("a value is either sent or returned");
        self.0.try_put(&mut take, wake).map_err(|error| match error {
            TrySendError::Full(()) => TrySendError::Full(take()),
            TrySendError::Closed(()) => TrySendError::Closed(take()),
        })
    }

    /// Wakes the receiver if it is waiting, so that it sees values from `try_send_without_wake`.
    pub fn wake_receiver(&self) {
        self.0.control().wake_receiver();
    }

    /// Sends a value, waiting for capacity. If the future is dropped before it completes, the value is not sent.
    ///
    /// # Errors
    /// Returns the value if the receiver was dropped.
    pub async fn send(&self, value: T) -> Result<(), Closed<T>> {
        let mut sending = PendingSend { port: &*self.0, value: Some(value), ticket: None };
        poll_fn(|cx| sending.poll(cx)).await
    }

    /// Sends a request that carries the sender for its response, and waits for that response. Returns `None` if the
    /// receiver was dropped, or has dropped the request.
    pub async fn request<R: Send>(&self, message: impl FnOnce(OneshotSender<R>) -> T) -> Option<R> {
        let (reply, response) = oneshot();
        self.send(message(reply)).await.ok()?;
        response.await
    }

    /// Returns the number of queued values.
    pub fn len(&self) -> usize {
        self.0.control().queued()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(Arc::clone(&self.0))
    }
}

struct PendingSend<'a, T> {
    port: &'a dyn Port<T>,
    value: Option<T>,
    ticket: Option<u64>,
}

impl<T> PendingSend<'_, T> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Closed<T>>> {
        let mut take = || self.value.take().expect("send polled after completion");
        self.port.poll_put(cx, &mut self.ticket, &mut take).map_err(|Closed(())| Closed(take()))
    }
}

impl<T> Drop for PendingSend<'_, T> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.port.control().cancel(ticket);
        }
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
        let value = self.0.lock().values.pop_front();
        if value.is_some() {
            self.0.wake_sender();
        }
        value
    }

    pub fn len(&self) -> usize {
        self.0.lock().values.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn poll_with<R>(
        &mut self,
        cx: &mut Context<'_>,
        take: impl FnOnce(&mut VecDeque<T>) -> Option<R>,
    ) -> Poll<Option<R>> {
        let mut state = self.0.lock();
        if let Some(taken) = take(&mut state.values) {
            return Poll::Ready(Some(taken));
        }
        if state.senders_dropped {
            return Poll::Ready(None);
        }
        state.receiver = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let (values, waiting) = {
            let mut state = self.0.lock();
            state.closed = true;
            state.receiver = None;
            (std::mem::take(&mut state.values), std::mem::take(&mut state.waiting))
        };
        // Drop the values outside the lock, because a value's destructor may wake other tasks.
        drop(values);
        waiting.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[derive(PartialEq, Eq, Debug)]
    enum Message {
        Number(u32),
        Text(String),
    }

    #[test]
    fn mapped_senders_share_order_and_capacity_and_return_their_own_value() {
        let (sender, mut receiver) = mailbox::<Message>(2);
        let numbers = sender.map(Message::Number);
        let texts = sender.map(Message::Text);
        numbers.try_send(1).unwrap();
        texts.try_send("two".to_owned()).unwrap();
        assert_eq!(numbers.try_send(3), Err(TrySendError::Full(3)));
        assert_eq!(texts.len(), 2);

        let mut cx = Context::from_waker(Waker::noop());
        let mut waiting = pin!(numbers.send(3));
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        assert_eq!(receiver.try_recv(), Some(Message::Number(1)));
        assert_eq!(waiting.poll(&mut cx), Poll::Ready(Ok(())));
        assert_eq!(receiver.try_recv(), Some(Message::Text("two".to_owned())));
        assert_eq!(receiver.try_recv(), Some(Message::Number(3)));

        drop(receiver);
        assert_eq!(numbers.try_send(4), Err(TrySendError::Closed(4)));
        assert_eq!(pin!(numbers.send(5)).poll(&mut cx), Poll::Ready(Err(Closed(5))));
    }

    #[test]
    fn mapped_sender_keeps_the_mailbox_open() {
        let (sender, mut receiver) = mailbox::<Message>(1);
        let numbers = sender.map(Message::Number);
        drop(sender);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(pin!(receiver.recv()).poll(&mut cx).is_pending());
        drop(numbers);
        assert_eq!(pin!(receiver.recv()).poll(&mut cx), Poll::Ready(None));
    }
}
