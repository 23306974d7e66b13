//! Fault injection for the network, disks and clocks.
//!
//! A fault takes effect immediately and lasts until it is healed. Injecting one does not itself consume the
//! simulation's random numbers.

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use usize_cast::{FromUsize, IntoUsize};

use crate::memory::BLOCK;
use crate::sim::disk::{Disk, DiskFault, DiskHang, DiskReadCounts, IfMissing};
use crate::sim::disk_operations::read_file;
use crate::sim::name_server::NameService;
use crate::sim::network::{Corruptor, MachineId};
use crate::sim::state::State;
use crate::sim::world::Machine;

/// Injects network faults. A partitioned link holds back bytes, and the sender times out after 5 to 60 seconds.
pub struct NetworkControl {
    pub(crate) state: Rc<RefCell<State>>,
}

impl NetworkControl {
    /// Blocks traffic between two machines in both directions.
    pub fn partition(&self, one: &Machine, other: &Machine) {
        self.partition_one_way(one, other);
        self.partition_one_way(other, one);
    }

    pub fn partition_one_way(&self, from: &Machine, to: &Machine) {
        let state = &mut *self.state.borrow_mut();
        state.network.partition(state.now, from.machine_id(), to.machine_id());
        state.retry_woken();
    }

    /// Makes new connections from one machine to another fail until `heal_all`, as a stateful firewall does.
    /// Established ones keep working.
    pub fn refuse_connections(&self, from: &Machine, to: &Machine) {
        self.state.borrow_mut().network.refuse_connections(from.machine_id(), to.machine_id());
    }

    /// Partitions a machine from all other machines that currently exist.
    pub fn isolate(&self, machine: &Machine) {
        let state = &mut *self.state.borrow_mut();
        for other in (0..state.machines.len()).map(MachineId).filter(|other| *other != machine.machine_id()) {
            state.network.partition(state.now, machine.machine_id(), other);
            state.network.partition(state.now, other, machine.machine_id());
        }
        state.retry_woken();
    }

    /// Restores both directions between two machines and delivers the bytes that were held back.
    pub fn heal(&self, one: &Machine, other: &Machine) {
        let state = &mut *self.state.borrow_mut();
        state.network.heal(state.now, one.machine_id(), other.machine_id());
        state.network.heal(state.now, other.machine_id(), one.machine_id());
        state.retry_woken();
    }

    /// Removes all network faults and restores the default latency on every link.
    pub fn heal_all(&self) {
        let state = &mut *self.state.borrow_mut();
        state.network.heal_all(state.now);
        state.retry_woken();
    }

    /// Sets the one-way latency between two machines, in both directions.
    pub fn delay(&self, one: &Machine, other: &Machine, latency: Range<Duration>) {
        let state = &mut *self.state.borrow_mut();
        state.network.set_latency(one.machine_id(), other.machine_id(), latency.clone());
        state.network.set_latency(other.machine_id(), one.machine_id(), latency);
    }

    /// Sets how the machine's future lookups of host names fare. `heal_all` does not change it.
    pub fn set_name_service(&self, machine: &Machine, service: NameService) {
        self.state.borrow().name_server.set_service(machine.machine_id(), service);
    }

    /// Points a host name at these addresses. The name of a machine initially points at its address.
    pub fn set_addresses(&self, host: &str, addresses: &[IpAddr]) {
        self.state.borrow().name_server.set_addresses(host, addresses.to_vec());
    }

    /// Passes every send from `from` to `to` through `corruptor`, until it is replaced with `None` or `heal_all` is
    /// called.
    ///
    /// This models corruption by hosts, and corruption that TCP's weak checksum misses.
    pub fn corrupt_one_way(&self, from: &Machine, to: &Machine, corruptor: Option<Corruptor>) {
        self.state.borrow_mut().network.set_corruptor(from.machine_id(), to.machine_id(), corruptor);
    }
}

/// Inspects a machine's disk and injects faults into it. Each machine has its own file system namespace, in which the
/// methods that take a path fail if they do not find it.
pub struct DiskControl {
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) machine_id: MachineId,
}

impl DiskControl {
    /// Makes writes, truncations and file replacements fail. A failed write may be partially applied. A rename
    /// fails if only its new name matches the fault.
    pub fn fail_writes(&self, fault: DiskFault) {
        self.with(|disk| disk.write_fault = Some(fault));
    }

    /// Makes syncs fail. The data that a failed sync covered may be lost even if a later sync succeeds (R6).
    pub fn fail_syncs(&self, fault: DiskFault) {
        self.with(|disk| disk.sync_fault = Some(fault));
    }

    /// Sets the size of the file system. Writes that need more space fail with `ENOSPC`.
    pub fn set_capacity(&self, bytes: u64) {
        self.with(|disk| disk.capacity_bytes = Some(bytes));
    }

    /// Returns the space that the files take.
    pub fn used_bytes(&self) -> u64 {
        self.with(|disk| disk.used_bytes())
    }

    /// Adds this latency to every operation.
    pub fn slow(&self, by: Duration) {
        self.with(|disk| disk.extra_latency = by);
    }

    /// Makes the deletion of each file of more than one block take this long, as on a drive that discards freed blocks.
    /// A deletion occupies a thread of the pool that runs it in production, so other calls can queue behind it.
    pub fn slow_deletions(&self, by: Duration) {
        self.state.borrow_mut().set_deletion_latency(self.machine_id, by);
    }

    /// Keeps operations from completing until the disk is healed.
    pub fn hang(&self, hang: DiskHang) {
        self.with(|disk| disk.hang = Some(hang));
    }

    /// Removes injected write failures, sync failures, latency, hangs and the capacity limit.
    pub fn heal(&self) {
        self.state.borrow_mut().end_hang(self.machine_id);
        self.slow_deletions(Duration::ZERO);
        self.with(|disk| {
            disk.write_fault = None;
            disk.sync_fault = None;
            disk.capacity_bytes = None;
            disk.extra_latency = Duration::ZERO;
        });
    }

    /// Returns the reads that have completed since the previous call.
    pub fn take_read_counts(&self) -> DiskReadCounts {
        self.with(|disk| std::mem::take(&mut disk.reads))
    }

    /// Returns the current contents of a file, including unsynced data.
    ///
    /// # Errors
    /// Fails if `path` does not exist or is a directory. Injected faults do not apply.
    pub fn content(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        self.with(|disk| read_file(disk, path.as_ref()))
    }

    /// Returns the contents of a file from `position` on, which are empty if the file is shorter.
    ///
    /// # Errors
    /// Fails if `path` does not exist or is a directory. Injected faults do not apply.
    pub fn content_from(&self, path: impl AsRef<Path>, position: u64) -> io::Result<Vec<u8>> {
        self.with(|disk| {
            let node = disk.find(path.as_ref())?;
            let left = disk.len(node).saturating_sub(position);
            let mut content = vec![0; left.into_usize()];
            disk.read(node, position, &mut content)?;
            Ok(content)
        })
    }

    /// Returns the sorted entry names of a directory.
    ///
    /// # Errors
    /// Returns `NotFound` if `path` does not exist, or `NotADirectory` if it is a file.
    pub fn list_dir(&self, path: impl AsRef<Path>) -> io::Result<Vec<String>> {
        self.with(|disk| Ok(disk.list(path.as_ref())?.into_iter().map(|entry| entry.name).collect()))
    }

    /// Returns the inode number of a file or directory. Numbers are never reused.
    ///
    /// # Errors
    /// Returns `NotFound` if `path` does not exist.
    pub fn inode(&self, path: impl AsRef<Path>) -> io::Result<u64> {
        self.with(|disk| Ok(disk.find(path.as_ref())?.0))
    }

    /// Silently overwrites bytes of a file to simulate corruption.
    ///
    /// # Errors
    /// Fails if `path` does not exist or is a directory.
    pub fn corrupt(&self, path: impl AsRef<Path>, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|disk| {
            let node = disk.open(path.as_ref(), IfMissing::Fail)?;
            let done = disk.overwrite(node, position, bytes);
            disk.close(node);
            done
        })
    }

    /// Makes reads of the block that contains `position` fail with `EIO`.
    ///
    /// # Errors
    /// Returns `NotFound` if `path` does not exist.
    pub fn make_block_unreadable(&self, path: impl AsRef<Path>, position: u64) -> io::Result<()> {
        self.with(|disk| {
            let node = disk.find(path.as_ref())?;
            disk.bad_blocks.insert((node, position - position % u64::from_usize(BLOCK)));
            Ok(())
        })
    }

    fn with<R>(&self, act: impl FnOnce(&mut Disk) -> R) -> R {
        act(&mut self.state.borrow_mut().machines[self.machine_id.0].disk)
    }
}

/// Controls a machine's wall clock. Monotonic time is shared by all machines and cannot be changed.
pub struct ClockControl {
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) machine_id: MachineId,
}

impl ClockControl {
    /// Sets the drift in microseconds gained per second. A negative rate loses time.
    pub fn drift(&self, rate_ppm: i64) {
        let state = &mut *self.state.borrow_mut();
        state.machines[self.machine_id.0].clock.drift(state.now, rate_ppm);
    }

    /// Moves the clock forward (positive) or backward (negative).
    pub fn jump_ms(&self, by_ms: i64) {
        let state = &mut *self.state.borrow_mut();
        state.machines[self.machine_id.0].clock.jump_ms(state.now, by_ms);
    }
}
