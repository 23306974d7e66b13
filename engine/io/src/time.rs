//! Clocks, timers and randomness, all provided by the current shard's driver.

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::driver::ThreadUsage;
use crate::executor::{current, try_current};
use crate::instant::Instant;

pub fn now() -> Instant {
    current().now()
}

/// Returns a clock that a call on the blocking pool may read. Its instants are comparable only with each other, and
/// only within one call.
pub fn blocking_clock() -> fn() -> Instant {
    current().driver(|driver| driver.blocking_clock())
}

/// Returns the total time that the current shard has spent parked. This includes the I/O that the kernel performs
/// on the shard's thread in the system call that parks it.
pub fn idle_time() -> Duration {
    current().idle.get()
}

/// Returns the CPU and the CPU time of the current shard, or `None` in the simulator. It costs a system call.
pub fn thread_usage() -> Option<ThreadUsage> {
    current().driver(|driver| driver.thread_usage())
}

/// Returns milliseconds since the Unix epoch. The wall clock can jump in either direction.
pub fn wall_clock_ms() -> i64 {
    current().driver(|driver| driver.wall_clock_ms())
}

pub fn random_u64() -> u64 {
    u64::from_le_bytes(random_bytes())
}

/// Returns a random duration between half of `backoff` and `backoff`, so that callers that failed together do not retry
/// together.
pub fn with_jitter(backoff: Duration) -> Duration {
    let half = backoff / 2;
    let micros = u64::try_from(half.as_micros()).expect("backoff in microseconds fits in u64").max(1);
    half + Duration::from_micros(random_u64() % micros)
}

pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    fill_random(&mut bytes);
    bytes
}

pub fn fill_random(bytes: &mut [u8]) {
    current().driver(|driver| driver.fill_random(bytes));
}

/// Returns whether the caller is running on a shard, which most functions of this crate require.
pub fn in_shard() -> bool {
    try_current().is_some()
}

/// Returns the name of the current shard for log messages, or `None` outside a shard.
pub fn shard_name() -> Option<String> {
    try_current().map(|core| core.name.clone())
}

/// A future that completes at a deadline. It is `Send`, but must stay on the shard that first polled it.
///
/// If the deadline has passed at the first poll, it completes without yielding. Use `yield_now` to let other tasks run.
#[must_use = "a sleep does nothing unless awaited"]
pub struct Sleep {
    deadline: Instant,
    timer: Option<Timer>,
}

struct Timer {
    core: u64,
    number: u64,
    waker: Waker,
}

pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(now() + duration)
}

pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, timer: None }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let core = current();
        let deadline = self.deadline;
        match &mut self.timer {
            // A registered timer is fired by the executor, so polling it again needs no clock read and no lookup.
            Some(timer) => {
                assert_eq!(timer.core, core.id(), "Sleep was moved to another shard after its first poll");
                if deadline <= core.timers_fired_until.get() {
                    self.timer = None;
                    return Poll::Ready(());
                }
                if !timer.waker.will_wake(cx.waker()) {
                    timer.waker = cx.waker().clone();
                    core.update_timer_waker(deadline, timer.number, cx.waker());
                }
            }
            None if core.now() >= deadline => return Poll::Ready(()),
            None => {
                let number = core.add_timer(deadline, cx.waker().clone());
                self.timer = Some(Timer { core: core.id(), number, waker: cx.waker().clone() });
            }
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer.take()
            && let Some(core) = try_current()
            && core.id() == timer.core
        {
            core.remove_timer(self.deadline, timer.number);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the deadline has elapsed")]
pub struct Elapsed;

/// Runs `future` with a time limit. If the future is ready when the deadline passes, its output wins.
///
/// The time counts from the first poll that leaves `future` pending, so a future that is ready costs no clock read.
///
/// # Errors
/// [`Elapsed`] if the deadline passes first. The future is then dropped, which cancels its in-flight operation.
pub async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    let mut timer = None;
    std::future::poll_fn(|cx| {
        if let Poll::Ready(output) = future.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        Pin::new(timer.get_or_insert_with(|| sleep(duration))).poll(cx).map(|()| Err(Elapsed))
    })
    .await
}
