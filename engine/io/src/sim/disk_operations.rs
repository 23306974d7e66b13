//! Executes simulated disk operations, and decides what a crash leaves of those in flight.
//!
//! An operation takes effect only when it completes. A crash may apply any part of an in-flight write, and may or may
//! not apply an in-flight namespace change.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use usize_cast::{FromUsize, IntoUsize};

use crate::driver::{FsCall, FsResponse, Op, Outcome, Persistence};
use crate::file::OpenOptions;
use crate::fs::temp_path;
use crate::memory::{BLOCK, ReadBuffer};
use crate::sim::disk::image::os_error;
use crate::sim::disk::{Disk, IfMissing, Inode};
use crate::sim::network::{MachineId, Waiter};
use crate::sim::random::Random;
use crate::sim::state::{Pending, Resource, State};
use crate::user_file::read_at_most;

/// The name of the lock file within a locked directory.
const LOCK_NAME: &str = ".lock";

// Each operation draws its latency from one of these ranges.
const TRANSFER_LATENCY: Range<Duration> = Duration::from_micros(20)..Duration::from_micros(200);
const SYNC_LATENCY: Range<Duration> = Duration::from_micros(100)..Duration::from_micros(1000);
const METADATA_LATENCY: Range<Duration> = Duration::from_micros(20)..Duration::from_micros(100);
const BLOCKING_LATENCY: Range<Duration> = Duration::from_micros(20)..Duration::from_micros(200);

impl State {
    pub(crate) fn begin_disk_operation(&mut self, waiter: Waiter, op: Op) {
        let latency = match &op {
            Op::Read { .. } | Op::Write { .. } | Op::WriteBuffered { .. } | Op::Fs(FsCall::ReadFile(..)) => {
                TRANSFER_LATENCY
            }
            Op::Sync { .. }
            | Op::Fs(
                FsCall::SyncDir(_)
                | FsCall::SyncDirAsHousekeeping(_)
                | FsCall::SyncFileSystem(_)
                | FsCall::ReplaceFile(..),
            ) => SYNC_LATENCY,
            Op::Blocking(_) => BLOCKING_LATENCY,
            _ => METADATA_LATENCY,
        };
        let mark = match &op {
            Op::Sync { file } => {
                let (node, _) = self.file(waiter.shard, file);
                self.disk(waiter.shard).begin_sync(node)
            }
            _ => None,
        };
        // A real device may read a growing last block at any time during the write, so simulate both the earliest and
        // the latest read.
        let snapshot = match &op {
            Op::Write { blocks, .. } if self.random.ratio(1, 2) => Some(blocks.copy_now()),
            _ => None,
        };
        let delay = self.deletion_delay(waiter, &op);
        self.schedule(waiter, Pending::Disk { op, snapshot, mark }, &(latency.start + delay..latency.end + delay));
    }

    pub(crate) fn end_disk_operation(&mut self, waiter: Waiter) {
        let Some(Pending::Disk { op, snapshot, mark }) = self.take_pending(waiter) else { return };
        let shard = waiter.shard;
        let machine = &mut self.machines[self.shards[shard].machine_id.0];
        machine.disk.now_ms = machine.clock.read_ms(self.now);
        let (kind, outcome) = match op {
            Op::Open { path, options } => ("open", Outcome::Opened(self.open(shard, &path, options))),
            Op::Size { file } => {
                let (node, _) = self.file(shard, &file);
                ("size", Outcome::Size(Ok(self.disk(shard).len(node))))
            }
            Op::Read { file, buffer, position } => {
                let (node, _) = self.file(shard, &file);
                ("read", Outcome::Read(read(self.disk(shard), node, position, buffer)))
            }
            Op::Write { file, blocks, position, in_flight } => {
                let bytes = snapshot.unwrap_or_else(|| blocks.copy_now());
                let (node, writable) = self.file(shard, &file);
                let done = writable.and_then(|()| self.write(shard, node, position, &bytes));
                drop(in_flight);
                ("write", Outcome::Done(done))
            }
            Op::WriteBuffered { file, bytes, position } => {
                let (node, writable) = self.file(shard, &file);
                let disk = &mut self.machines[self.shards[shard].machine_id.0].disk;
                let done = writable.and_then(|()| disk.write_buffered(node, position, &bytes, &mut self.random));
                ("write", Outcome::Done(done))
            }
            Op::Sync { file } => {
                let (node, _) = self.file(shard, &file);
                ("sync", Outcome::Done(self.disk(shard).end_sync(node, mark)))
            }
            Op::Truncate { file, len } => {
                let (node, writable) = self.file(shard, &file);
                ("truncate", Outcome::Done(writable.and_then(|()| self.disk(shard).set_len(node, len))))
            }
            Op::Allocate { file, len } => {
                let (node, writable) = self.file(shard, &file);
                ("allocate", Outcome::Done(writable.and_then(|()| self.disk(shard).allocate(node, len))))
            }
            Op::Fs(call) => ("fs", Outcome::Fs(self.call(shard, call))),
            Op::Blocking(closure) => {
                self.shards[shard].closures.push((waiter.op, closure));
                return;
            }
            Op::Close { .. }
            | Op::Accept { .. }
            | Op::Connect { .. }
            | Op::Recv { .. }
            | Op::Send { .. }
            | Op::Shutdown { .. } => unreachable!("not a disk operation"),
        };
        self.complete(waiter, kind, outcome);
    }

    /// Applies the partial effect of a disk operation that was in flight when its process died.
    pub(crate) fn abandon_disk_operation(&mut self, site: MachineId, shard: usize, pending: &mut Pending) {
        let Pending::Disk { op, snapshot, .. } = pending else { return };
        match op {
            Op::Write { file, blocks, position, .. } => {
                let Resource::File { node, writable: true } = self.resource(shard, file) else { return };
                let bytes = snapshot.take().unwrap_or_else(|| blocks.copy_now());
                self.machines[site.0].disk.write_torn(node, *position, &bytes, &mut self.random);
            }
            Op::WriteBuffered { file, bytes, position } => {
                let Resource::File { node, writable: true } = self.resource(shard, file) else { return };
                self.machines[site.0].disk.write_prefix(node, *position, bytes, &mut self.random);
            }
            Op::Truncate { file, len } if self.random.ratio(1, 2) => {
                let Resource::File { node, writable: true } = self.resource(shard, file) else { return };
                drop(self.machines[site.0].disk.set_len(node, *len));
            }
            Op::Open { path, options } if options.create && self.random.ratio(1, 2) => {
                drop(self.open(shard, path, *options))
            }
            // The crash comes before the write, during it, before the sync of the directory, or after that.
            Op::Fs(FsCall::ReplaceFile(path, content, persistence)) => match self.random.below(4) {
                0 => {}
                1 => {
                    let disk = &mut self.machines[site.0].disk;
                    if let Ok(node) = disk.open(&temp_path(path), IfMissing::Create) {
                        drop(disk.set_len(node, 0));
                        disk.write_torn(node, 0, content, &mut self.random);
                    }
                }
                2 => drop(self.call(shard, FsCall::ReplaceFile(path.clone(), content.clone(), Persistence::Deferred))),
                _ => drop(self.call(shard, FsCall::ReplaceFile(path.clone(), content.clone(), *persistence))),
            },
            Op::Fs(FsCall::RemoveDirAll(path)) => self.machines[site.0].disk.remove_dir_torn(path, &mut self.random),
            Op::Fs(call) if self.random.ratio(1, 2) => drop(self.call(shard, call.clone())),
            _ => {}
        }
    }

    fn open(&mut self, shard: usize, path: &Path, options: OpenOptions) -> io::Result<u64> {
        let disk = self.disk(shard);
        let node = disk.open(path, if options.create { IfMissing::Create } else { IfMissing::Fail })?;
        if (options.write || options.create) && disk.is_dir(node) {
            disk.close(node);
            return Err(os_error(libc::EISDIR));
        }
        Ok(self.add_resource(shard, Resource::File { node, writable: options.write }))
    }

    fn write(&mut self, shard: usize, node: Inode, position: u64, bytes: &[u8]) -> io::Result<()> {
        let site = self.shards[shard].machine_id;
        self.machines[site.0].disk.write(node, position, bytes, &mut self.random)
    }

    /// Returns the handle's inode, and an `EBADF` error if the file is not open for writing.
    fn file(&self, shard: usize, handle: &crate::driver::Handle) -> (Inode, io::Result<()>) {
        match self.resource(shard, handle) {
            Resource::File { node, writable: true } => (node, Ok(())),
            Resource::File { node, writable: false } => (node, Err(os_error(libc::EBADF))),
            Resource::Lock(_) | Resource::Listener(_) | Resource::Stream(_) => panic!("not a file"),
        }
    }

    fn call(&mut self, shard: usize, call: FsCall) -> io::Result<FsResponse> {
        let site = self.shards[shard].machine_id;
        let disk = &mut self.machines[site.0].disk;
        match call {
            FsCall::ReadFile(path, None) => return read_file(disk, &path).map(FsResponse::Content),
            FsCall::ReadFile(path, Some(bytes_max)) => {
                return read_at_most(read_file(disk, &path)?.as_slice(), bytes_max).map(FsResponse::Content);
            }
            FsCall::ReplaceFile(path, content, persistence) => {
                let new = temp_path(&path);
                write_file(disk, &new, &content, &mut self.random)?;
                disk.rename(&new, &path)?;
                if persistence == Persistence::Immediate {
                    sync_path(disk, path.parent().unwrap_or(Path::new("/")))?;
                }
            }
            FsCall::Rename { from, to } => disk.rename(&from, &to)?,
            FsCall::RemoveFile(path) => disk.remove_file(&path)?,
            FsCall::RemoveDirAll(path) => disk.remove_dir_all(&path)?,
            FsCall::CreateDirAll(path) => disk.create_dir_all(&path)?,
            FsCall::ListDir(path) => return disk.list(&path).map(FsResponse::Entries),
            FsCall::SyncDir(path) | FsCall::SyncDirAsHousekeeping(path) => sync_path(disk, &path)?,
            FsCall::SyncFileSystem(path) => sync_tree(disk, &path)?,
            FsCall::Exists(path) => return Ok(FsResponse::Exists(disk.find(&path).is_ok())),
            FsCall::Space(path) => return disk.space(&path).map(FsResponse::Space),
            FsCall::Lock(path) => {
                let node = disk.open(&path.join(LOCK_NAME), IfMissing::Create)?;
                if !disk.lock(node) {
                    disk.close(node);
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                return Ok(FsResponse::Locked(self.add_resource(shard, Resource::Lock(node))));
            }
            FsCall::SetMountMark(dir) => {
                let node = disk.find(&dir.join(LOCK_NAME))?;
                disk.mount_marks.insert(node);
            }
            FsCall::HasMountMark(dir) => {
                return Ok(FsResponse::Exists(disk.mount_marks.contains(&disk.find(&dir.join(LOCK_NAME))?)));
            }
        }
        Ok(FsResponse::Done)
    }
}

fn read(disk: &mut Disk, node: Inode, position: u64, mut buffer: ReadBuffer) -> io::Result<ReadBuffer> {
    disk.reads.operations += 1;
    disk.reads.bytes += buffer.capacity();
    let mut block = [0; BLOCK];
    let mut at = position;
    while buffer.filled() < buffer.capacity() {
        if disk.bad_blocks.contains(&(node, at)) {
            return Err(os_error(libc::EIO));
        }
        let requested = BLOCK.min(buffer.capacity() - buffer.filled());
        let len = disk.read(node, at, &mut block[..requested])?;
        buffer.put(&block[..len]);
        at += u64::from_usize(len);
        if len < requested {
            break;
        }
    }
    Ok(buffer)
}

pub(crate) fn read_file(disk: &mut Disk, path: &Path) -> io::Result<Vec<u8>> {
    let node = disk.find(path)?;
    let mut content = vec![0; disk.len(node).into_usize()];
    disk.read(node, 0, &mut content)?;
    Ok(content)
}

fn write_file(disk: &mut Disk, path: &Path, content: &[u8], random: &mut Random) -> io::Result<()> {
    let node = disk.open(path, IfMissing::Create)?;
    let result = disk.set_len(node, 0).and_then(|()| disk.write(node, 0, content, random)).and_then(|()| {
        let mark = disk.begin_sync(node);
        disk.end_sync(node, mark)
    });
    disk.close(node);
    result
}

/// Syncs everything below `path`, which may be a file system of its own.
fn sync_tree(disk: &mut Disk, path: &Path) -> io::Result<()> {
    if disk.is_dir(disk.find(path)?) {
        for entry in disk.list(path)? {
            sync_tree(disk, &path.join(entry.name))?;
        }
    }
    sync_path(disk, path)
}

fn sync_path(disk: &mut Disk, path: &Path) -> io::Result<()> {
    let node = disk.find(path)?;
    let mark = disk.begin_sync(node);
    disk.end_sync(node, mark)
}
