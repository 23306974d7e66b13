//! Shuts down shards while kernel operations, blocking calls and remote wakeups are in flight, and checks that nothing
//! hangs and no file descriptor leaks.
#![expect(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use sakia_io::{
    Arena, BLOCK, DriverKind, DriverSpawner, File, Listener, OpenOptions, Receiver, Sender, ShardHandle, ShardSpec,
    Spawner, Stream, TaskPriority, TrySendError, blocking, fs, mailbox, sleep, spawn, yield_now,
};

use crate::process::{assert_passed, is_case, run_case};

/// The rounds alternate between the drivers.
const ROUNDS: u32 = 100;

fn start<F: Future<Output = ()> + 'static>(
    driver: DriverKind,
    main: impl FnOnce() -> F + Send + 'static,
) -> ShardHandle {
    let main = move || -> Pin<Box<dyn Future<Output = ()>>> { Box::pin(main()) };
    DriverSpawner(driver).start(ShardSpec { name: "ending".into(), cpu: None }, Box::new(main)).unwrap()
}

fn detach(future: impl Future<Output = ()> + 'static) {
    spawn(TaskPriority::Foreground, future).detach();
}

async fn spawn_network_load(large: &Bytes) {
    let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = listener.local_addr().port();
    detach(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            detach(async move {
                let _ended = stream.recv(BytesMut::with_capacity(10)).await;
                std::future::pending::<()>().await;
            });
        }
    });
    for _ in 0..8 {
        let large = large.clone();
        detach(async move {
            // Connecting by name exercises the resolver pool.
            let stream = Stream::connect("localhost", port).await.unwrap();
            let sender = stream.clone();
            // This send never completes, because the peer stops reading.
            detach(async move { drop(sender.send(large).await) });
            let _never = stream.recv(BytesMut::with_capacity(1 << 16)).await;
        });
    }
}

async fn spawn_disk_load(dir: &Path) {
    let arena = Arena::new(8 << 20);
    let options = OpenOptions { create: true, direct: true, write: true };
    for number in 0..8 {
        let path = dir.join(format!("file-{number}"));
        let arena = arena.clone();
        detach(async move {
            let file = File::open(&path, options).await.unwrap();
            let mut writer = arena.chunk(64 * BLOCK).unwrap();
            writer.append(&[5; 64 * BLOCK]).unwrap();
            loop {
                file.write_range(writer.blocks(0..64 * BLOCK), 0).await.unwrap();
                file.sync().await.unwrap();
                file.read(0, 100_000).await.unwrap();
                fs::exists(&path).await.unwrap();
            }
        });
    }
}

async fn forward_messages(own: Receiver<u32>, other: Sender<u32>) {
    let mut own = own;
    detach(async move {
        while let Some(value) = own.recv().await {
            // The other shard may already have stopped.
            let _gone = other.send(value).await;
        }
    });
}

async fn run_workload((dir, round, large): (PathBuf, u32, Bytes), own: Receiver<u32>, other: Sender<u32>) {
    spawn_network_load(&large).await;
    spawn_disk_load(&dir).await;
    forward_messages(own, other).await;
    for _ in 0..100 {
        detach(sleep(Duration::from_secs(3600)));
        detach(async { blocking(|| ()).await });
    }
    for _ in 0..round * 7 % 50 {
        yield_now().await;
    }
    sleep(Duration::from_micros(u64::from(round * 331 % 9000))).await;
}

fn open_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

#[test]
fn shutdown_with_operations_in_flight_leaks_no_descriptors() {
    // The descriptors of other tests must not be counted.
    if !is_case("shutdown_with_operations_in_flight_leaks_no_descriptors") {
        return assert_passed(&run_case("true", "shutdown_with_operations_in_flight_leaks_no_descriptors"));
    }
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("shutdown-{}", std::process::id()));
    std::fs::create_dir_all(dir.join("a")).unwrap();
    std::fs::create_dir_all(dir.join("b")).unwrap();
    let large = Bytes::from(vec![1; 32 << 20]);
    let mut descriptors = None;
    for round in 0..ROUNDS {
        let (to_a, of_a) = mailbox(8);
        let (to_b, of_b) = mailbox(8);
        let sender = to_a.clone();
        let foreign = std::thread::spawn(move || {
            let mut value = 0;
            while !matches!(sender.try_send(value), Err(TrySendError::Closed(_))) {
                value += 1;
            }
        });
        let in_a = (dir.join("a"), round, large.clone());
        let in_b = (dir.join("b"), round + 3, large.clone());
        let driver = DriverKind::ALL[usize::from(round % 2 == 1)];
        let a = start(driver, move || run_workload(in_a, of_a, to_b));
        let b = start(driver, move || run_workload(in_b, of_b, to_a));
        a.join();
        b.join();
        foreign.join().unwrap();
        match descriptors {
            None => descriptors = Some(open_descriptors()),
            Some(before) => {
                // A pool thread holds descriptors until its call has returned.
                let deadline = Instant::now() + Duration::from_secs(10);
                while open_descriptors() > before && Instant::now() < deadline {
                    std::thread::yield_now();
                }
                assert!(open_descriptors() <= before, "round {round}: {} of {before}", open_descriptors());
            }
        }
    }
    std::fs::remove_dir_all(&dir).unwrap();
}
