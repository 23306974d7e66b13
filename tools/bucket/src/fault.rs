//! Fault injection, controlled by tests through `POST /_fault`.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;
use usize_cast::{FromUsize, IntoUsize};

/// One in this many GET bodies is corrupted.
const CORRUPT_ONE_IN: u64 = 3;
/// The stride between corrupted bit positions. It is far larger than the bit count of any object.
const BIT_STRIDE: u64 = 0x9E37_79B9_7F4A_7C55;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) enum Fault {
    #[default]
    None,
    /// Requests are not executed and get no response until the fault changes.
    Hang,
    /// Every request fails with 503 SlowDown without being executed.
    Error503,
    /// PUTs are executed, but their responses are withheld until the fault changes.
    LosePutReply,
    /// One bit is flipped in every third GET body.
    CorruptGet,
}

impl Fault {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let all = [Self::None, Self::Hang, Self::Error503, Self::LosePutReply, Self::CorruptGet];
        all.into_iter().find(|fault| fault.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Hang => "hang",
            Self::Error503 => "error503",
            Self::LosePutReply => "lose-put-reply",
            Self::CorruptGet => "corrupt-get",
        }
    }
}

/// Holds the active fault and wakes blocked requests when it changes.
#[derive(Default)]
pub(crate) struct FaultSwitch {
    fault: Mutex<Fault>,
    changed: Notify,
    reads: AtomicU64,
}

impl FaultSwitch {
    pub(crate) fn current(&self) -> Fault {
        *self.fault.lock().expect("lock is not poisoned")
    }

    pub(crate) fn set(&self, fault: Fault) {
        *self.fault.lock().expect("lock is not poisoned") = fault;
        self.changed.notify_waiters();
    }

    /// Waits until `fault` is no longer active.
    pub(crate) async fn wait_while(&self, fault: Fault) {
        loop {
            let changed = self.changed.notified();
            if self.current() != fault {
                return;
            }
            changed.await;
        }
    }

    /// Counts one GET and returns a corruption sequence number if its body should be corrupted.
    pub(crate) fn next_corruption(&self) -> Option<u64> {
        if self.current() != Fault::CorruptGet {
            return None;
        }
        let read = 1 + self.reads.fetch_add(1, Ordering::Relaxed);
        read.is_multiple_of(CORRUPT_ONE_IN).then_some(read / CORRUPT_ONE_IN)
    }
}

/// Flips one bit of `body`. Consecutive sequence numbers pick distant positions, so that every part of an object is
/// eventually hit.
pub(crate) fn flip_bit(body: &mut [u8], number: u64) {
    let bits = 8 * u64::from_usize(body.len());
    if bits > 0 {
        let bit = number.wrapping_mul(BIT_STRIDE) % bits;
        body[(bit / 8).into_usize()] ^= 1 << (bit % 8);
    }
}
