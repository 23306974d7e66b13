//! Implements openraft's `AsyncRuntime` with the tasks, timers, clock and randomness of the current shard.
//!
//! Channels and locks come from `tokio::sync`, which needs no Tokio runtime, except for `watch`. Everything stays on
//! one shard (openraft's `single-threaded` feature), so a simulated controller is reproducible from its seed.

use std::convert::Infallible;
use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::async_runtime as rt;
use sakia_io::{Instant, Task, TaskPriority};
use tokio::sync::{mpsc, oneshot};

use crate::limits::ELECTION_TIMEOUT;
use crate::watch;

/// The openraft runtime that runs on the current shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardRuntime;

/// An instant of the shard's monotonic clock, offset from zero so that openraft can subtract durations from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardInstant(Duration);

const CLOCK_START: Duration = Duration::from_secs(1 << 32);

impl ShardInstant {
    pub(crate) fn current() -> Self {
        <Self as rt::Instant>::now()
    }

    fn to_instant(self) -> Instant {
        Instant::from_duration(self.0.saturating_sub(CLOCK_START))
    }
}

impl rt::Instant for ShardInstant {
    fn now() -> Self {
        Self(CLOCK_START + sakia_io::now().as_duration())
    }
}

impl Add<Duration> for ShardInstant {
    type Output = Self;
    fn add(self, later: Duration) -> Self {
        Self(self.0.saturating_add(later))
    }
}

impl AddAssign<Duration> for ShardInstant {
    fn add_assign(&mut self, later: Duration) {
        *self = *self + later;
    }
}

impl Sub<Duration> for ShardInstant {
    type Output = Self;
    fn sub(self, earlier: Duration) -> Self {
        Self(self.0.saturating_sub(earlier))
    }
}

impl SubAssign<Duration> for ShardInstant {
    fn sub_assign(&mut self, earlier: Duration) {
        *self = *self - earlier;
    }
}

impl Sub for ShardInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// A task handle that detaches the task when it is dropped, as openraft expects.
pub struct JoinHandle<T>(Option<Task<T>>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Infallible>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let task = self.0.as_mut().expect("the task is only taken on drop");
        Pin::new(task).poll(cx).map(Ok)
    }
}

impl<T> Drop for JoinHandle<T> {
    fn drop(&mut self) {
        if let Some(task) = self.0.take() {
            task.detach();
        }
    }
}

/// A future with a deadline. If both are ready, the future's output is returned.
pub struct Deadline<F> {
    future: Pin<Box<F>>,
    sleep: Pin<Box<sakia_io::Sleep>>,
}

impl<F: Future> Future for Deadline<F> {
    type Output = Result<F::Output, sakia_io::Elapsed>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(value) = self.future.as_mut().poll(cx) {
            return Poll::Ready(Ok(value));
        }
        self.sleep.as_mut().poll(cx).map(|()| Err(sakia_io::Elapsed))
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ShardRandom;

impl rand::TryRng for ShardRandom {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Self::Error> {
        Ok(u32::from_le_bytes(sakia_io::random_bytes()))
    }
    fn try_next_u64(&mut self) -> Result<u64, Self::Error> {
        Ok(sakia_io::random_u64())
    }
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Self::Error> {
        sakia_io::fill_random(bytes);
        Ok(())
    }
}

impl rt::AsyncRuntime for ShardRuntime {
    // A task panic aborts the process.
    type JoinError = Infallible;
    type JoinHandle<T: 'static> = JoinHandle<T>;
    type Sleep = sakia_io::Sleep;
    type Instant = ShardInstant;
    type TimeoutError = sakia_io::Elapsed;
    type Timeout<R, T: Future<Output = R>> = Deadline<T>;
    type ThreadLocalRng = ShardRandom;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + 'static,
        T::Output: 'static,
    {
        JoinHandle(Some(sakia_io::spawn(TaskPriority::Foreground, future)))
    }

    fn sleep(duration: Duration) -> sakia_io::Sleep {
        sakia_io::sleep(duration)
    }

    fn sleep_until(deadline: ShardInstant) -> sakia_io::Sleep {
        sakia_io::sleep_until(deadline.to_instant())
    }

    fn timeout<R, F: Future<Output = R>>(duration: Duration, future: F) -> Deadline<F> {
        // openraft discards the response to a heartbeat after one heartbeat interval. With a longer round trip, the
        // leader would never hold its lease. A late response is safe, because the lease counts from the request.
        let duration = duration.max(ELECTION_TIMEOUT.end);
        Deadline { future: Box::pin(future), sleep: Box::pin(sakia_io::sleep(duration)) }
    }

    fn timeout_at<R, F: Future<Output = R>>(deadline: ShardInstant, future: F) -> Deadline<F> {
        Deadline { future: Box::pin(future), sleep: Box::pin(sakia_io::sleep_until(deadline.to_instant())) }
    }

    fn is_panic(_: &Infallible) -> bool {
        false
    }

    fn thread_rng() -> ShardRandom {
        ShardRandom
    }

    type Mpsc = Mailboxes;
    type Watch = watch::Watches;
    type Oneshot = Oneshots;
    type Mutex<T: 'static> = ShardMutex<T>;

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F, T>(&mut self, _future: F) -> T
    where
        F: Future<Output = T>,
    {
        unreachable!("openraft calls block_on only in its own tests")
    }
}

/// The bounded MPSC channel implementation for openraft.
pub struct Mailboxes;

pub struct MailboxReceiver<T>(mpsc::Receiver<T>);

impl rt::Mpsc for Mailboxes {
    type Sender<T> = mpsc::Sender<T>;
    type Receiver<T> = MailboxReceiver<T>;
    type WeakSender<T> = mpsc::WeakSender<T>;

    fn channel<T>(buffer: usize) -> (mpsc::Sender<T>, MailboxReceiver<T>) {
        let (sender, receiver) = mpsc::channel(buffer);
        (sender, MailboxReceiver(receiver))
    }
}

impl<T> rt::MpscSender<Mailboxes, T> for mpsc::Sender<T> {
    async fn send(&self, message: T) -> Result<(), rt::SendError<T>> {
        mpsc::Sender::send(self, message).await.map_err(|error| rt::SendError(error.0))
    }
    fn downgrade(&self) -> mpsc::WeakSender<T> {
        mpsc::Sender::downgrade(self)
    }
}

impl<T> rt::MpscReceiver<T> for MailboxReceiver<T> {
    async fn recv(&mut self) -> Option<T> {
        self.0.recv().await
    }
    fn try_recv(&mut self) -> Result<T, rt::TryRecvError> {
        self.0.try_recv().map_err(|error| match error {
            mpsc::error::TryRecvError::Empty => rt::TryRecvError::Empty,
            mpsc::error::TryRecvError::Disconnected => rt::TryRecvError::Disconnected,
        })
    }
}

impl<T> rt::MpscWeakSender<Mailboxes, T> for mpsc::WeakSender<T> {
    fn upgrade(&self) -> Option<mpsc::Sender<T>> {
        mpsc::WeakSender::upgrade(self)
    }
}

/// The oneshot channel implementation for openraft.
pub struct Oneshots;

pub struct OneshotSender<T>(oneshot::Sender<T>);

impl rt::Oneshot for Oneshots {
    type Sender<T> = OneshotSender<T>;
    type Receiver<T> = oneshot::Receiver<T>;
    type ReceiverError = oneshot::error::RecvError;

    fn channel<T>() -> (OneshotSender<T>, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (OneshotSender(sender), receiver)
    }
}

impl<T> rt::OneshotSender<T> for OneshotSender<T> {
    fn send(self, value: T) -> Result<(), T> {
        self.0.send(value)
    }
}

/// A mutex that can be held across `.await` points.
pub struct ShardMutex<T>(tokio::sync::Mutex<T>);

impl<T: 'static> rt::Mutex<T> for ShardMutex<T> {
    type Guard<'a> = tokio::sync::MutexGuard<'a, T>;

    fn new(value: T) -> Self {
        Self(tokio::sync::Mutex::new(value))
    }
    async fn lock(&self) -> tokio::sync::MutexGuard<'_, T> {
        self.0.lock().await
    }
}
