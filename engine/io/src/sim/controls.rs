//! Fault injection for the network, disks and clocks.
//!
//! A fault takes effect immediately and lasts until it is healed. Injecting one does not itself consume the
//! simulation's random numbers.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use crate::memory::BLOCK;
use crate::sim::disk::image::wide;
use crate::sim::disk::{Absent, Disk, Failing};
use crate::sim::disk_operations::read_whole;
use crate::sim::network::{Alter, Site};
use crate::sim::state::State;
use crate::sim::world::Machine;

/// Injects network faults. A partitioned link holds back bytes, and the sender times out after `NetworkTimes::timeout`.
pub struct NetworkControl {
    pub(crate) state: Rc<RefCell<State>>,
}

impl NetworkControl {
    /// Blocks traffic between two machines in both directions.
    pub fn cut(&self, one: &Machine, other: &Machine) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    pub fn cut_one_way(&self, from: &Machine, to: &Machine) {
        let state = &mut *self.state.borrow_mut();
        state.network.cut(state.now, from.site(), to.site());
        state.serve_woken();
    }

    /// Partitions a machine from all other machines that currently exist.
    pub fn isolate(&self, machine: &Machine) {
        let state = &mut *self.state.borrow_mut();
        for other in (0..state.machines.len()).map(Site).filter(|other| *other != machine.site()) {
            state.network.cut(state.now, machine.site(), other);
            state.network.cut(state.now, other, machine.site());
        }
        state.serve_woken();
    }

    /// Restores both directions between two machines and delivers the bytes that were held back.
    pub fn heal(&self, one: &Machine, other: &Machine) {
        let state = &mut *self.state.borrow_mut();
        state.network.heal(state.now, one.site(), other.site());
        state.network.heal(state.now, other.site(), one.site());
        state.serve_woken();
    }

    /// Removes all network faults and restores the default latency on every link.
    pub fn heal_all(&self) {
        let state = &mut *self.state.borrow_mut();
        state.network.heal_all(state.now);
        state.serve_woken();
    }

    /// Sets the one-way latency between two machines, in both directions.
    pub fn delay(&self, one: &Machine, other: &Machine, latency: Range<Duration>) {
        let state = &mut *self.state.borrow_mut();
        state.network.set_latency(one.site(), other.site(), Some(latency.clone()));
        state.network.set_latency(other.site(), one.site(), Some(latency));
    }

    /// Passes every send from `from` to `to` through `corruptor`, until it is replaced with `None` or `heal_all` is
    /// called.
    ///
    /// This models corruption by hosts, and corruption that TCP's weak checksum misses.
    pub fn alter_one_way(&self, from: &Machine, to: &Machine, alter: Option<Alter>) {
        self.state.borrow_mut().network.set_alter(from.site(), to.site(), alter);
    }
}

/// Inspects a machine's disk and injects faults into it. Each machine has its own file system namespace.
pub struct DiskControl {
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) site: Site,
}

impl DiskControl {
    /// Makes writes, truncations and file replacements fail. A failed write may be partially applied.
    pub fn fail_writes(&self, failing: Failing) {
        self.with(|disk| disk.failing_writes = Some(failing));
    }

    /// Makes syncs fail. The data that a failed sync covered may be lost even if a later sync succeeds (R6).
    pub fn fail_syncs(&self, failing: Failing) {
        self.with(|disk| disk.failing_syncs = Some(failing));
    }

    /// Adds this latency to every operation.
    pub fn slow(&self, by: Duration) {
        self.with(|disk| disk.slow_by = by);
    }

    /// Removes injected write failures, sync failures and latency.
    pub fn heal(&self) {
        self.with(|disk| {
            disk.failing_writes = None;
            disk.failing_syncs = None;
            disk.slow_by = Duration::ZERO;
        });
    }

    /// Returns the current contents of a file, including unsynced data.
    ///
    /// # Errors
    /// Fails if `path` does not name a file.
    pub fn content(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        self.with(|disk| read_whole(disk, path.as_ref()))
    }

    /// Returns the contents of a file from `position` on, which are empty if the file is shorter.
    ///
    /// # Errors
    /// Fails if `path` does not name a file.
    pub fn content_from(&self, path: impl AsRef<Path>, position: u64) -> io::Result<Vec<u8>> {
        self.with(|disk| {
            let node = disk.find(path.as_ref())?;
            let left = disk.len(node).saturating_sub(position);
            let mut content = vec![0; usize::try_from(left).expect("simulated file fits in memory")];
            disk.read(node, position, &mut content)?;
            Ok(content)
        })
    }

    /// Returns the sorted entry names of a directory.
    ///
    /// # Errors
    /// Fails if `path` does not name a directory.
    pub fn names(&self, path: impl AsRef<Path>) -> io::Result<Vec<String>> {
        self.with(|disk| Ok(disk.list(path.as_ref())?.into_iter().map(|entry| entry.name).collect()))
    }

    /// Silently overwrites bytes of a file to simulate corruption.
    ///
    /// # Errors
    /// Fails if `path` does not name a file.
    pub fn damage(&self, path: impl AsRef<Path>, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|disk| {
            let node = disk.open(path.as_ref(), Absent::Refuse)?;
            let done = disk.overwrite(node, position, bytes);
            disk.close(node);
            done
        })
    }

    /// Makes reads of the block that contains `position` fail with `EIO`.
    ///
    /// # Errors
    /// Fails if `path` does not exist.
    pub fn lose_block(&self, path: impl AsRef<Path>, position: u64) -> io::Result<()> {
        self.with(|disk| {
            let node = disk.find(path.as_ref())?;
            disk.bad_blocks.insert((node, position - position % wide(BLOCK)));
            Ok(())
        })
    }

    fn with<R>(&self, act: impl FnOnce(&mut Disk) -> R) -> R {
        act(&mut self.state.borrow_mut().machines[self.site.0].disk)
    }
}

/// Controls a machine's wall clock. Monotonic time is shared by all machines and cannot be changed.
pub struct ClockControl {
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) site: Site,
}

impl ClockControl {
    /// Sets the drift in microseconds gained per second. A negative rate loses time.
    pub fn drift(&self, rate_ppm: i64) {
        let state = &mut *self.state.borrow_mut();
        state.machines[self.site.0].clock.drift(state.now, rate_ppm);
    }

    /// Moves the clock forward (positive) or backward (negative).
    pub fn jump_ms(&self, by_ms: i64) {
        let state = &mut *self.state.borrow_mut();
        state.machines[self.site.0].clock.jump_ms(state.now, by_ms);
    }
}
