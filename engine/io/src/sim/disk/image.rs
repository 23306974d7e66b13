//! A simulated file: its current blocks, and the older versions that a power loss can bring back.
//!
//! `blocks` holds the current contents. Each layer is an undo log that records the previous contents of every block
//! changed since the layer was opened. Starting a sync opens a new layer, and a successful sync discards the layers
//! below it. After a power loss, a block may therefore hold any version since its last successful sync:
//! ```text
//! durable image ── layer 0 ──> image at sync start ── layer 1 ──> newest image (what reads see)
//! ```
//! A failed sync marks its layers `sync_failed`. As on Linux, the pages then count as clean, so a later sync succeeds
//! although the data may still be lost (R6). Data that a successful sync covered is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use usize_cast::{FromUsize, IntoUsize};

use crate::memory::BLOCK;
use crate::sim::random::Random;

/// The unit that a disk writes atomically, in bytes.
const SECTOR: usize = 512;
const BLOCK_BYTES: u64 = 4096;

pub(crate) type Block = Box<[u8; BLOCK]>;

/// Identifies an in-flight sync by the highest layer that it makes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SyncMark(u64);

#[derive(Debug, Default)]
struct Layer {
    number: u64,
    before: BTreeMap<u64, Option<Block>>,
    len_before: u64,
    sync_failed: bool,
}

#[derive(Debug)]
pub(crate) struct FileImage {
    blocks: BTreeMap<u64, Block>,
    len: u64,
    /// The undo layers, oldest first. There is always at least one, and the last one records new changes.
    layers: Vec<Layer>,
    /// The blocks of the most recent write. If they are unsynced, a power loss can tear them at sector boundaries.
    last_write: Range<u64>,
    pub(crate) modified_ms: i64,
}

impl FileImage {
    pub(crate) fn new() -> FileImage {
        FileImage { blocks: BTreeMap::new(), len: 0, layers: vec![Layer::default()], last_write: 0..0, modified_ms: 0 }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Reads into `into` from `position` and returns the number of bytes read, which is short at the end of the file.
    pub(crate) fn read(&self, position: u64, into: &mut [u8]) -> usize {
        let len = self.len.saturating_sub(position).into_usize().min(into.len());
        let mut done = 0;
        while done < len {
            let (index, start) = locate(position, done);
            let piece = (BLOCK - start).min(len - done);
            let target = &mut into[done..done + piece];
            match self.blocks.get(&index) {
                Some(block) => target.copy_from_slice(&block[start..start + piece]),
                None => target.fill(0),
            }
            done += piece;
        }
        len
    }

    pub(crate) fn write(&mut self, position: u64, bytes: &[u8]) {
        let mut done = 0;
        while done < bytes.len() {
            let (index, start) = locate(position, done);
            let piece = (BLOCK - start).min(bytes.len() - done);
            let source = &bytes[done..done + piece];
            if source == [0; BLOCK] && !self.blocks.contains_key(&index) {
                // A missing block reads as zeros, so a test can write gigabytes of them.
                self.top().before.entry(index).or_insert(None);
            } else {
                self.block_for_change(index)[start..start + piece].copy_from_slice(source);
            }
            done += piece;
        }
        let end = position + u64::from_usize(bytes.len());
        self.len = self.len.max(end);
        self.last_write = position / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
    }

    /// Truncates the file or extends it with zeros.
    pub(crate) fn set_len(&mut self, len: u64) {
        if len < self.len {
            let first_removed = len.div_ceil(BLOCK_BYTES);
            let removed: Vec<u64> = self.blocks.range(first_removed..).map(|(index, _)| *index).collect();
            for index in removed {
                let before = self.blocks.remove(&index);
                self.top().before.entry(index).or_insert(before);
            }
            let retained = (len % BLOCK_BYTES).into_usize();
            if retained > 0 && self.blocks.contains_key(&(len / BLOCK_BYTES)) {
                self.block_for_change(len / BLOCK_BYTES)[retained..].fill(0);
            }
        }
        self.len = len;
    }

    pub(crate) fn begin_sync(&mut self) -> SyncMark {
        let number = self.top().number;
        self.layers.push(Layer { number: number + 1, len_before: self.len, ..Layer::default() });
        SyncMark(number)
    }

    /// Completes a sync. Everything written before it started becomes durable, except blocks whose earlier sync failed
    /// and that were not rewritten.
    pub(crate) fn end_sync(&mut self, mark: SyncMark) {
        let (covered, newer): (Vec<Layer>, Vec<Layer>) =
            std::mem::take(&mut self.layers).into_iter().partition(|layer| layer.number <= mark.0);
        let rewritten: BTreeSet<u64> =
            covered.iter().filter(|layer| !layer.sync_failed).flat_map(|layer| layer.before.keys().copied()).collect();
        for mut layer in covered.into_iter().filter(|layer| layer.sync_failed) {
            layer.before.retain(|index, _| !rewritten.contains(index));
            layer.len_before = layer.len_before.max(newer.first().map_or(0, |layer| layer.len_before));
            if !layer.before.is_empty() {
                self.layers.push(layer);
            }
        }
        self.layers.extend(newer);
        assert!(!self.layers.is_empty(), "the top layer must be newer than every sync");
    }

    /// Fails a sync. The data stays readable, but later syncs do not make it durable unless it is rewritten.
    pub(crate) fn fail_sync(&mut self, mark: SyncMark) {
        for layer in self.layers.iter_mut().filter(|layer| layer.number <= mark.0) {
            layer.sync_failed = true;
        }
    }

    /// Reverts each unsynced block to a random version since its last sync. Blocks of the most recent write may be
    /// torn.
    pub(crate) fn lose_power(&mut self, random: &mut Random) {
        let changed: BTreeSet<u64> = self.layers.iter().flat_map(|layer| layer.before.keys().copied()).collect();
        for index in changed {
            self.revert_block(index, random);
        }
        let lens: Vec<u64> = self.layers.iter().map(|layer| layer.len_before).chain([self.len]).collect();
        let len = *random.pick(&lens);
        self.len = len;
        self.layers = vec![Layer { len_before: len, ..Layer::default() }];
        self.blocks.retain(|index, _| *index < len.div_ceil(BLOCK_BYTES));
        self.last_write = 0..0;
    }

    fn revert_block(&mut self, index: u64, random: &mut Random) {
        let newest = self.blocks.remove(&index);
        let torn = newest.is_some() && self.last_write.contains(&index) && random.ratio(1, 2);
        let mut images: Vec<Option<Block>> = Vec::new();
        let previous_versions = self.layers.iter_mut().filter_map(|layer| layer.before.remove(&index));
        for image in previous_versions.chain([newest]) {
            // A truncated block is not freed until the truncation is durable, so it never reads back as zeros.
            if image.is_some() || images.iter().all(Option::is_none) {
                images.push(image);
            }
        }
        let retained = if torn {
            let newest = images.pop().flatten();
            let older = images.swap_remove(random.index(images.len()));
            Some(tear(older, newest, random))
        } else {
            images.swap_remove(random.index(images.len()))
        };
        if let Some(block) = retained {
            self.blocks.insert(index, block);
        }
    }

    fn block_for_change(&mut self, index: u64) -> &mut Block {
        let top = self.layers.last_mut().expect("there is always a layer");
        top.before.entry(index).or_insert_with(|| self.blocks.get(&index).cloned());
        self.blocks.entry(index).or_insert_with(zeros)
    }

    fn top(&mut self) -> &mut Layer {
        self.layers.last_mut().expect("there is always a layer")
    }
}

/// Overlays a random subset of the sectors of `newer` on `older`.
fn tear(older: Option<Block>, newer: Option<Block>, random: &mut Random) -> Block {
    let mut block = older.unwrap_or_else(zeros);
    let newer = newer.unwrap_or_else(zeros);
    for (into, from) in block.chunks_mut(SECTOR).zip(newer.chunks(SECTOR)) {
        if random.ratio(1, 2) {
            into.copy_from_slice(from);
        }
    }
    block
}

/// Picks the parts of an interrupted write that reached the file: none, all, a prefix or any subset of its blocks. The
/// ranges are relative to the start of the write.
pub(crate) fn torn_write_ranges(position: u64, len: usize, random: &mut Random) -> Vec<Range<usize>> {
    let mut parts = Vec::new();
    let mut start = 0;
    while start < len {
        let (_, inside) = locate(position, start);
        let end = (start + BLOCK - inside).min(len);
        parts.push(start..end);
        start = end;
    }
    match random.below(4) {
        0 => {}
        1 => parts.truncate(random.index(parts.len() + 1)),
        2 => parts.retain(|_| random.ratio(1, 2)),
        _ => parts.clear(),
    }
    parts
}

fn zeros() -> Block {
    Box::new([0; BLOCK])
}

/// Returns the block index and the offset within that block of byte `position + done`.
fn locate(position: u64, done: usize) -> (u64, usize) {
    let at = position + u64::from_usize(done);
    (at / BLOCK_BYTES, (at % BLOCK_BYTES).into_usize())
}

pub(crate) fn os_error(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(image: &FileImage) -> Vec<u8> {
        let mut bytes = vec![0; image.len().into_usize()];
        assert_eq!(image.read(0, &mut bytes), bytes.len());
        bytes
    }

    fn sync(image: &mut FileImage) {
        let mark = image.begin_sync();
        image.end_sync(mark);
    }

    #[test]
    fn file_matches_byte_vector_model() {
        for seed in 0..50 {
            let mut random = Random::seeded(seed);
            let mut image = FileImage::new();
            let mut model: Vec<u8> = Vec::new();
            for _ in 0..100 {
                match random.below(4) {
                    0 => {
                        let len = random.index(20_000);
                        model.resize(len, 0);
                        image.set_len(u64::from_usize(len));
                    }
                    1 => sync(&mut image),
                    _ => {
                        let position = random.index(20_000);
                        let len = random.index(9000) + 1;
                        let mut bytes = vec![0; len];
                        random.fill(&mut bytes);
                        model.resize(model.len().max(position + len), 0);
                        model[position..position + len].copy_from_slice(&bytes);
                        image.write(u64::from_usize(position), &bytes);
                    }
                }
                assert!(contents(&image) == model, "seed {seed}");
            }
        }
    }

    #[test]
    fn power_loss_keeps_synced_data_and_some_version_of_unsynced_data() {
        let mut lost = 0;
        for seed in 0..200 {
            let mut random = Random::seeded(seed);
            let mut image = FileImage::new();
            image.write(0, &[1; 8192]);
            sync(&mut image);
            image.write(4096, &[2; 4096]);
            let mark = image.begin_sync();
            image.write(4096, &[3; 4096]);
            if random.ratio(1, 2) {
                image.end_sync(mark);
            }
            image.lose_power(&mut random);
            let bytes = contents(&image);
            assert_eq!(bytes.len(), 8192);
            assert!(bytes[..4096].iter().all(|byte| *byte == 1), "seed {seed}");
            assert!(bytes[4096..].iter().all(|byte| (1..4).contains(byte)), "seed {seed}");
            lost += u32::from(bytes[4096] != 3);
        }
        assert!((50..150).contains(&lost), "power loss should sometimes keep and sometimes lose the write: {lost}");
    }

    #[test]
    fn sync_covers_only_writes_before_its_start() {
        let mut newer_lost = false;
        for seed in 0..50 {
            let mut image = FileImage::new();
            image.write(0, &[1; 4096]);
            let mark = image.begin_sync();
            image.write(0, &[2; 4096]);
            image.end_sync(mark);
            image.lose_power(&mut Random::seeded(seed));
            let bytes = contents(&image);
            assert!(bytes.len() == 4096 && bytes.iter().all(|byte| *byte > 0));
            newer_lost |= bytes.contains(&1);
        }
        assert!(newer_lost);
    }

    #[test]
    fn data_of_failed_sync_can_be_lost_after_later_successful_sync() {
        let lost_in = |rewrite: bool| {
            (0..100).any(|seed| {
                let mut image = FileImage::new();
                image.set_len(4096);
                sync(&mut image);
                image.write(0, &[1; 4096]);
                let mark = image.begin_sync();
                image.fail_sync(mark);
                if rewrite {
                    image.write(0, &[1; 4096]);
                }
                sync(&mut image);
                image.lose_power(&mut Random::seeded(seed));
                contents(&image).contains(&0)
            })
        };
        assert!(lost_in(false));
        assert!(!lost_in(true));
    }

    #[test]
    fn power_loss_can_undo_unsynced_truncation() {
        let lens: BTreeSet<u64> = (0..50)
            .map(|seed| {
                let mut image = FileImage::new();
                image.write(0, &[1; 12_288]);
                sync(&mut image);
                image.set_len(4096);
                image.lose_power(&mut Random::seeded(seed));
                assert!(contents(&image).iter().all(|byte| *byte == 1));
                image.len()
            })
            .collect();
        assert_eq!(lens, BTreeSet::from([4096, 12_288]));
    }

    #[test]
    fn torn_write_keeps_none_prefix_subset_or_all_blocks() {
        let mut seen = BTreeSet::new();
        for seed in 0..100 {
            let parts = torn_write_ranges(8192, 12_288, &mut Random::seeded(seed));
            seen.insert(parts.iter().map(|part| part.start / BLOCK).collect::<Vec<_>>());
        }
        assert!(seen.contains(&vec![]) && seen.contains(&vec![0, 1, 2]) && seen.contains(&vec![0]));
        assert!(seen.contains(&vec![1]) || seen.contains(&vec![2]) || seen.contains(&vec![0, 2]));
    }
}
