//! Conformance cases for files and directories.

use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use sakia_io::{Arena, BLOCK, BlockLease, ChunkWriter, File, OpenOptions, TaskPriority, blocking, fs, sleep, spawn};
use usize_cast::{FromUsize, IntoUsize};

use crate::conformance::test_env::TestEnv;

const NEW: OpenOptions = OpenOptions { create: true, direct: true, write: true };
const READ: OpenOptions = OpenOptions { create: false, direct: true, write: false };

fn pattern(len: usize, mut state: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

fn chunk_of(bytes: &[u8]) -> ChunkWriter {
    let mut writer = Arena::new(64 << 20).chunk(bytes.len().next_multiple_of(BLOCK)).unwrap();
    writer.append(bytes).unwrap();
    writer
}

fn blocks_of(bytes: &[u8]) -> BlockLease {
    chunk_of(bytes).blocks(0..bytes.len())
}

/// Polls the future once, which submits its operation.
async fn poll_once<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
    let mut future = Some(future);
    std::future::poll_fn(move |cx| match future.take().unwrap().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

async fn create_file_with(path: &Path, bytes: &[u8]) -> File {
    let file = File::open(path, NEW).await.unwrap();
    file.write_range(blocks_of(bytes), 0).await.unwrap();
    file
}

pub async fn file_reads_back_written_data(test_env: TestEnv) {
    for (len, direct) in [(1, true), (BLOCK, true), (3 << 20, true), (100_000, false)] {
        let path = test_env.dir.join(format!("file-{len}"));
        let bytes = pattern(len, 1);
        let file = File::open(&path, OpenOptions { direct, ..NEW }).await.unwrap();
        assert_eq!(file.size().await.unwrap(), 0);
        file.write_range(blocks_of(&bytes), 0).await.unwrap();
        file.sync().await.unwrap();
        let padded = len.next_multiple_of(BLOCK);
        assert_eq!(file.size().await.unwrap(), u64::from_usize(padded));
        let read = file.read(0, padded).await.unwrap();
        assert!(read[..len] == bytes[..] && read[len..].iter().all(|byte| *byte == 0), "padded with zeros");
        file.close().await.unwrap();
        let again = File::open(&path, READ).await.unwrap();
        assert!(again.read(0, len).await.unwrap() == bytes[..]);
    }
}

pub async fn read_is_clamped_to_end_of_file(test_env: TestEnv) {
    let bytes = pattern(3 * BLOCK, 2);
    let file = create_file_with(&test_env.dir.join("file"), &bytes).await;
    file.truncate(10_000).await.unwrap();
    assert_eq!(file.size().await.unwrap(), 10_000);
    assert!(file.read(0, 1 << 20).await.unwrap() == bytes[..10_000]);
    assert!(file.read(9_990, 4_096).await.unwrap() == bytes[9_990..10_000]);
    assert!(file.read(10_000, 10).await.unwrap().is_empty());
    assert!(file.read(1 << 30, 10).await.unwrap().is_empty());
    assert!(file.read(5, 0).await.unwrap().is_empty());
}

pub async fn unaligned_reads_return_exact_bytes(test_env: TestEnv) {
    let bytes = pattern(40 * BLOCK, 3);
    let file = create_file_with(&test_env.dir.join("file"), &bytes).await;
    let mut state = 5_u64;
    for _ in 0..300 {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let position = (state >> 33).into_usize() % bytes.len();
        let len = ((state >> 7) % 20_000).into_usize();
        let end = bytes.len().min(position + len);
        let read = file.read(u64::from_usize(position), len).await.unwrap();
        assert!(read == bytes[position..end], "{len} bytes at {position}");
    }
}

pub async fn truncate_shrinks_and_zero_extends(test_env: TestEnv) {
    let bytes = pattern(2 * BLOCK, 4);
    let file = create_file_with(&test_env.dir.join("file"), &bytes).await;
    file.truncate(100).await.unwrap();
    file.truncate(5_000).await.unwrap();
    let mut expected = bytes[..100].to_vec();
    expected.resize(5_000, 0);
    assert!(file.read(0, 10_000).await.unwrap() == expected[..]);
    file.truncate(0).await.unwrap();
    assert_eq!(file.size().await.unwrap(), 0);
    file.write_range(blocks_of(&bytes), 0).await.unwrap();
    assert!(file.read(0, 10_000).await.unwrap() == bytes[..]);
}

pub async fn allocate_does_not_change_size(test_env: TestEnv) {
    let file = create_file_with(&test_env.dir.join("file"), &[1; BLOCK]).await;
    file.allocate(1 << 20).await.unwrap();
    assert_eq!(file.size().await.unwrap(), 4096);
    file.write_range(blocks_of(&[2; 2 * BLOCK]), 8192).await.unwrap();
    assert_eq!(file.size().await.unwrap(), 16_384);
    let read = file.read(0, 1 << 20).await.unwrap();
    assert_eq!((read[4095], read[4096], read[8191], read[8192]), (1, 0, 0, 2));
}

pub async fn tail_block_is_rewritten_while_it_grows(test_env: TestEnv) {
    let file = File::open(&test_env.dir.join("segment"), NEW).await.unwrap();
    let mut writer = Arena::new(1 << 20).chunk(1 << 20).unwrap();
    let expected = pattern(900_000, 6);
    let mut appended = 0;
    let mut written = 0;
    let mut round = 0_usize;
    let mut grown_in_flight = 0;
    let mut append = |writer: &mut ChunkWriter, appended: &mut usize| {
        round += 1;
        let len = (1 + round * 7919 % 6000).min(expected.len() - *appended);
        writer.append(&expected[*appended..*appended + len]).unwrap();
        *appended += len;
        len
    };
    while written < expected.len() {
        append(&mut writer, &mut appended);
        let from = written;
        let to = appended;
        if from == to {
            continue;
        }
        let blocks = writer.blocks(from..to);
        let position = u64::from_usize(blocks.start());
        let mut write = pin!(file.write_range(blocks, position));
        // Append to the last block while its write is in flight.
        if poll_once(write.as_mut()).await.is_none() {
            grown_in_flight += append(&mut writer, &mut appended);
            write.await.unwrap();
        }
        written = to;
        let read = file.read(u64::from_usize(from), to - from).await.unwrap();
        assert!(read == expected[from..to], "bytes appended before the write must be on disk");
    }
    assert!(grown_in_flight > 0, "some bytes were appended while a write was in flight");
    file.sync().await.unwrap();
    assert!(file.read(0, expected.len()).await.unwrap() == expected[..]);
    assert!(writer.lease(0..expected.len()) == expected[..]);
    assert!(!writer.is_shared(), "a write still references the chunk");
}

pub async fn disjoint_writes_run_concurrently(test_env: TestEnv) {
    let file = File::open(&test_env.dir.join("file"), NEW).await.unwrap();
    let bytes = pattern(64 * BLOCK, 7);
    let writer = chunk_of(&bytes);
    let mut tasks = Vec::new();
    for part in (0..64).rev() {
        let blocks = writer.blocks(part * BLOCK..(part + 1) * BLOCK);
        let file = file.clone();
        let position = u64::from_usize(part * BLOCK);
        tasks.push(spawn(TaskPriority::Foreground, async move { file.write_range(blocks, position).await }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    assert!(file.read(0, bytes.len()).await.unwrap() == bytes[..]);
}

pub async fn dropped_write_keeps_memory_until_completion(test_env: TestEnv) {
    let file = File::open(&test_env.dir.join("file"), NEW).await.unwrap();
    let writer = chunk_of(&[9; 4 * BLOCK]);
    {
        let mut write = pin!(file.write_range(writer.blocks(0..4 * BLOCK), 0));
        assert!(poll_once(write.as_mut()).await.is_none(), "write must not complete on its first poll");
    }
    assert!(writer.is_shared(), "the write keeps its memory until its completion");
    // A write to another range can proceed, and the dropped write eventually releases its memory.
    file.write_range(writer.blocks(0..BLOCK), 1 << 20).await.unwrap();
    while writer.is_shared() {
        sleep(Duration::from_millis(1)).await;
    }
    file.write_range(writer.blocks(0..4 * BLOCK), 0).await.unwrap();
    assert!(file.read(0, 4 * BLOCK).await.unwrap() == [9; 4 * BLOCK][..]);
}

pub async fn overlapping_write_panics(test_env: TestEnv) {
    let file = File::open(&test_env.dir.join("file"), NEW).await.unwrap();
    let writer = chunk_of(&[9; 4 * BLOCK]);
    let overlaps = |first: usize, count: usize| {
        let file = file.clone();
        let blocks = writer.blocks(0..count * BLOCK);
        let position = u64::from_usize(first * BLOCK);
        let mut write = Box::pin(async move { file.write_range(blocks, position).await });
        let mut waiting = std::task::Context::from_waker(std::task::Waker::noop());
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || drop(write.as_mut().poll(&mut waiting)))).is_err()
    };
    {
        let mut write = pin!(file.write_range(writer.blocks(0..2 * BLOCK), 40_960));
        assert!(poll_once(write.as_mut()).await.is_none(), "write must not complete on its first poll");
        assert!(overlaps(9, 2) && overlaps(11, 1) && overlaps(9, 4));
        assert!(!overlaps(9, 1) && !overlaps(12, 1), "adjacent blocks must be writable");
    }
    assert!(overlaps(11, 1), "a dropped write is in flight until its completion");
    while writer.is_shared() {
        sleep(Duration::from_millis(1)).await;
    }
    file.write_range(writer.blocks(0..4 * BLOCK), 40_960).await.unwrap();
}

pub async fn dropped_read_releases_memory(test_env: TestEnv) {
    let bytes = pattern(BLOCK, 8);
    let file = create_file_with(&test_env.dir.join("file"), &bytes).await;
    for _ in 0..100 {
        {
            let mut read = pin!(file.read(0, BLOCK));
            poll_once(read.as_mut()).await;
        }
        assert!(file.read(0, BLOCK).await.unwrap() == bytes[..]);
    }
    file.close().await.unwrap();
}

pub async fn open_without_create_requires_existing_file(test_env: TestEnv) {
    let path = test_env.dir.join("file");
    assert_eq!(File::open(&path, READ).await.err().unwrap().kind(), io::ErrorKind::NotFound);
    drop(create_file_with(&path, b"x").await);
    File::open(&path, READ).await.unwrap();
    // Opening an existing file with `create` keeps its content.
    let file = File::open(&path, NEW).await.unwrap();
    assert!(file.read(0, 1).await.unwrap() == b"x"[..]);
}

pub async fn closed_file_can_be_reopened(test_env: TestEnv) {
    let path = test_env.dir.join("file");
    for round in 0..50_u8 {
        let file = File::open(&path, NEW).await.unwrap();
        file.write_range(blocks_of(&[round; 10]), 0).await.unwrap();
        if round % 2 == 0 {
            file.close().await.unwrap();
        }
    }
    assert!(File::open(&path, READ).await.unwrap().read(0, 10).await.unwrap() == [49; 10][..]);
}

pub async fn entries_are_listed_renamed_and_removed(test_env: TestEnv) {
    let dir = test_env.dir.join("a").join("b");
    fs::create_dir_all(&dir).await.unwrap();
    fs::create_dir_all(&dir).await.unwrap();
    for name in ["zz", "10", "9"] {
        create_file_with(&dir.join(name), b"content").await.close().await.unwrap();
    }
    fs::create_dir_all(&dir.join("c")).await.unwrap();
    fs::sync_dir(&dir).await.unwrap();
    let names = |entries: Vec<fs::DirEntry>| entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>();
    let entries = fs::list_dir(&dir).await.unwrap();
    assert_eq!((entries[1].is_dir, entries[1].len, entries[2].is_dir, entries[2].len), (false, 4096, true, 0));
    let age_ms = sakia_io::wall_clock_ms() - entries[1].modified_ms;
    assert!(age_ms.abs() < 60_000, "the file was modified {age_ms} ms ago");
    assert_eq!(names(entries), ["10", "9", "c", "zz"]);
    fs::rename(&dir.join("zz"), &dir.join("9")).await.unwrap();
    fs::remove_file(&dir.join("10")).await.unwrap();
    assert_eq!(names(fs::list_dir(&dir).await.unwrap()), ["9", "c"]);
    assert!(fs::exists(&dir.join("9")).await.unwrap());
    assert!(!fs::exists(&dir.join("10")).await.unwrap());
    fs::remove_dir_all(&test_env.dir.join("a")).await.unwrap();
    assert!(!fs::exists(&dir).await.unwrap());
    assert_eq!(fs::list_dir(&dir).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    assert_eq!(fs::remove_file(&dir.join("9")).await.unwrap_err().kind(), io::ErrorKind::NotFound);
}

pub async fn replace_file_replaces_whole_content(test_env: TestEnv) {
    let path = test_env.dir.join("checkpoint");
    assert_eq!(fs::read_file(&path).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    for len in [10_000, 3, 0] {
        let content = pattern(len, 9);
        fs::replace_file(&path, content.clone()).await.unwrap();
        assert!(fs::read_file(&path).await.unwrap() == content);
        let content = pattern(len, 4);
        fs::replace_file_without_flush(&path, content.clone()).await.unwrap();
        assert!(fs::read_file(&path).await.unwrap() == content);
    }
    let entries = fs::list_dir(&test_env.dir).await.unwrap();
    assert_eq!(entries.len(), 1, "the temporary file is gone");
}

pub async fn disk_space_describes_the_file_system(test_env: TestEnv) {
    let path = test_env.dir.join("file");
    assert_eq!(fs::disk_space(&path).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    fs::replace_file(&path, pattern(1 << 16, 1)).await.unwrap();
    let space = fs::disk_space(&test_env.dir).await.unwrap();
    assert!(space.usable_bytes > 0 && space.usable_bytes + (1 << 16) <= space.total_bytes, "{space:?}");
}

pub async fn directory_lock_is_exclusive(test_env: TestEnv) {
    let lock = fs::lock(&test_env.dir).await.unwrap();
    assert_eq!(fs::lock(&test_env.dir).await.err().unwrap().kind(), io::ErrorKind::WouldBlock);
    drop(lock);
    // The lock is released asynchronously.
    let mut again = fs::lock(&test_env.dir).await;
    while again.is_err() {
        sleep(Duration::from_millis(1)).await;
        again = fs::lock(&test_env.dir).await;
    }
}

pub async fn mount_mark_outlives_the_lock_but_not_the_lock_file(test_env: TestEnv) {
    let lock = fs::lock(&test_env.dir).await.unwrap();
    assert!(!fs::has_mount_mark(&test_env.dir).await);
    fs::set_mount_mark(&test_env.dir).await.unwrap();
    drop(lock);
    assert!(fs::has_mount_mark(&test_env.dir).await);
    fs::replace_file(&test_env.dir.join(".lock"), Vec::new()).await.unwrap();
    assert!(!fs::has_mount_mark(&test_env.dir).await);
}

pub async fn disk_io_proceeds_while_blocking_pool_is_busy(test_env: TestEnv) {
    let gate = Arc::new(OnceLock::new());
    // This is more than any pool has threads.
    for _ in 0..2048 {
        let gate = Arc::clone(&gate);
        poll_once(pin!(blocking(move || *gate.wait()))).await;
    }
    let file = create_file_with(&test_env.dir.join("file"), b"written").await;
    file.sync().await.unwrap();
    assert!(file.read(0, 7).await.unwrap() == b"written"[..]);
    file.close().await.unwrap();
    fs::sync_dir(&test_env.dir).await.unwrap();
    gate.set(()).unwrap();
}
