//! A stress test of two shards under mixed load, with futures dropped in flight and wakeups from OS threads.
//!
//! It checks that every echo returns, every message arrives in order, every block on disk holds the last write, and
//! every chunk returns to its arena.
//!
//! `SAKIA_STRESS_OPS` sets the number of operations of each test. The seed is printed, and `SAKIA_STRESS_SEED`
//! repeats its random choices.
#![expect(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::mpsc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use sakia_io::{
    Arena, BLOCK, DriverKind, DriverSpawner, File, Listener, OneshotSender, OpenOptions, Receiver, Sender, ShardSpec,
    Spawner, Stream, Task, TaskPriority, TrySendError, blocking, fs, mailbox, oneshot, sleep, spawn, timeout,
    yield_now,
};
use usize_cast::{FromUsize, IntoUsize};

/// The test fails if it makes no progress for this long.
const STALL: Duration = Duration::from_secs(120);

type Request = (u64, OneshotSender<u64>);
type Local<T> = Pin<Box<dyn Future<Output = T>>>;

#[derive(Clone)]
struct Random(Rc<Cell<u64>>);

impl Random {
    fn new(seed: u64) -> Random {
        Random(Rc::new(Cell::new(seed.wrapping_mul(2).wrapping_add(1))))
    }
    fn below(&self, bound: u64) -> u64 {
        self.0.set(self.0.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
        (self.0.get() >> 33) % bound
    }
    fn index(&self, bound: usize) -> usize {
        self.below(u64::try_from(bound).unwrap()).into_usize()
    }
}

/// The remaining operation budget of one workload.
#[derive(Clone)]
struct Work {
    left: Rc<Cell<u64>>,
    random: Random,
    progress: mpsc::Sender<()>,
}

impl Work {
    /// Consumes up to `count` operations and returns whether any were left.
    fn take(&self, count: u64) -> bool {
        let left = self.left.get();
        self.left.set(left.saturating_sub(count));
        if left / 1000 != self.left.get() / 1000 {
            self.progress.send(()).unwrap();
        }
        left > 0
    }
}

/// Polls a future up to `polls` times and then drops it.
async fn drop_in_flight(future: impl Future, polls: u64) {
    let mut future = pin!(future);
    for _ in 0..polls {
        let pending = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_pending())).await;
        if !pending {
            return;
        }
        yield_now().await;
    }
}

async fn serve_echo(stream: Stream) {
    loop {
        let (received, buffer) = stream.recv(BytesMut::with_capacity(8 << 10)).await;
        if !matches!(received, Ok(1..)) || stream.send(buffer.freeze()).await.is_err() {
            return;
        }
    }
}

async fn echoes(work: Work, port: u16) {
    while work.take(1) {
        let stream = Stream::connect("127.0.0.1", port).await.unwrap();
        for _ in 0..work.random.below(200) {
            if !work.take(4) {
                return;
            }
            let len = 1 + work.random.index(3000);
            let mark = u8::try_from(work.random.below(256)).unwrap();
            let bytes = Bytes::from(vec![mark; len]);
            stream.send_all(vec![bytes.slice(..len / 2), bytes.slice(len / 2..)]).await.unwrap();
            let mut back = BytesMut::with_capacity(len);
            while back.len() < len {
                let (received, more) = stream.recv(back).await;
                back = more;
                assert!(received.unwrap() > 0, "echo was truncated");
            }
            assert!(back == bytes, "echo differs from the sent bytes");
        }
        // Finish by dropping an in-flight receive together with its connection.
        work.take(1);
        drop_in_flight(stream.recv(BytesMut::with_capacity(100)), work.random.below(3)).await;
    }
}

/// Appends to one region of a file in place and reads it back, sometimes dropping operations in flight.
async fn blocks(work: Work, file: File, arena: Arena, region: u64) {
    const LEN: usize = 64 * BLOCK;
    let start = region * u64::from_usize(LEN);
    let mut expected: Vec<u8> = Vec::new();
    while work.take(1) {
        let Ok(mut writer) = arena.chunk(LEN) else {
            yield_now().await;
            continue;
        };
        expected.clear();
        let mut written = 0;
        while writer.remaining() > 6000 && work.take(2) {
            let part = vec![u8::try_from(work.random.below(256)).unwrap(); 1 + work.random.index(6000)];
            let range = writer.append(&part).unwrap();
            expected.extend_from_slice(&part);
            let block_lease = writer.blocks(written..range.end);
            let position = start + u64::from_usize(block_lease.start());
            if work.random.below(8) == 0 {
                drop_in_flight(file.write_range(block_lease, position), work.random.below(4)).await;
                // The write may still be in flight. Its blocks can be rewritten once it has released its memory.
                while writer.is_shared() {
                    yield_now().await;
                }
                continue;
            }
            file.write_range(block_lease, position).await.unwrap();
            written = range.end;
        }
        work.take(1);
        drop_in_flight(file.read(start, 1 + work.random.index(written.max(1))), work.random.below(3)).await;
        let read = file.read(start, written).await.unwrap();
        assert!(read == expected[..written], "region {region} must contain the last write");
        let lease = writer.lease(0..expected.len());
        if work.random.below(10) == 0 {
            let elsewhere = blocking(move || lease.iter().map(|byte| u64::from(*byte)).sum::<u64>()).await;
            assert_eq!(elsewhere, expected.iter().map(|byte| u64::from(*byte)).sum::<u64>());
            work.take(1);
        }
        if work.random.below(20) == 0 {
            file.sync().await.unwrap();
        }
    }
}

async fn requests(work: Work, other: Sender<Request>) {
    while work.take(2) {
        let (response_tx, response_rx) = oneshot();
        let value = work.random.below(1 << 40);
        match work.random.below(10) {
            // Drop the receiver while the response may be in flight.
            0 => {
                other.send((value, response_tx)).await.unwrap();
                drop_in_flight(response_rx, work.random.below(3)).await;
            }
            // Drop the send, so that the request may never be enqueued.
            1 => drop_in_flight(other.send((value, response_tx)), work.random.below(3)).await,
            _ => {
                other.send((value, response_tx)).await.unwrap();
                assert_eq!(response_rx.await, Some(value ^ 0x55));
            }
        }
    }
}

async fn sleepers(work: Work) {
    while work.take(1) {
        let nap = Duration::from_micros(work.random.below(300));
        match work.random.below(4) {
            0 => drop_in_flight(sleep(nap), 1).await,
            1 => {
                let inner = Duration::from_micros(work.random.below(300));
                let _either = timeout(nap, sleep(inner)).await;
            }
            _ => sleep(nap).await,
        }
    }
}

async fn file_system_calls(work: Work, dir: PathBuf) {
    while work.take(4) {
        let path = dir.join("checkpoint");
        let content = vec![7; work.random.index(5000)];
        fs::replace_file(&path, content.clone()).await.unwrap();
        drop_in_flight(fs::read_file(&path), work.random.below(2)).await;
        assert_eq!(fs::read_file(&path).await.unwrap(), content);
        // A file whose open is cancelled must still be closed.
        drop_in_flight(File::open(&path, OpenOptions::default()), work.random.below(2)).await;
        sleep(Duration::from_millis(1)).await;
    }
}

/// Checks that all numbered messages from OS threads arrive in order.
async fn foreign(mut receiver: Receiver<(usize, u64)>, expected: Vec<u64>) {
    let mut next = vec![0; expected.len()];
    let mut batch = Vec::new();
    while receiver.recv_many(&mut batch, 16).await > 0 {
        for (thread, value) in batch.drain(..) {
            assert_eq!(value, next[thread], "message of thread {thread}");
            next[thread] += 1;
        }
    }
    assert_eq!(next, expected, "every message of every thread arrived");
}

async fn serve_requests(mut requests: Receiver<Request>) {
    while let Some((value, response_tx)) = requests.recv().await {
        let _unwanted = response_tx.send(value ^ 0x55);
    }
}

struct ShardWorkload {
    work_ops: u64,
    seed: u64,
    dir: PathBuf,
    requests: Receiver<Request>,
    other: Sender<Request>,
    foreign: Receiver<(usize, u64)>,
    foreign_expected: Vec<u64>,
    progress: mpsc::Sender<()>,
}

async fn shard_main(part: ShardWorkload) {
    let ShardWorkload { work_ops, seed, dir, requests: incoming, other, foreign: messages, foreign_expected, progress } =
        part;
    let random = Random::new(seed);
    // Each workload gets a share of the operations, in thousandths, and all workloads run concurrently.
    let share = |thousandths: u64| Work {
        left: Rc::new(Cell::new(work_ops * thousandths / 1000)),
        random: random.clone(),
        progress: progress.clone(),
    };
    let echo_work = share(400);
    let block_work = share(150);
    let sleep_work = share(50);
    let question_work = share(395);
    let arena = Arena::new(4 << 20);
    let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = listener.local_addr().port();
    let accepting = spawn(TaskPriority::Foreground, async move {
        loop {
            // Repeatedly cancelling the accept must not lose connections.
            if let Ok(accepted) = timeout(Duration::from_micros(200), listener.accept()).await {
                spawn(TaskPriority::Foreground, serve_echo(accepted.unwrap().0)).detach();
            }
        }
    });
    let serving = spawn(TaskPriority::Foreground, serve_requests(incoming));
    let direct = OpenOptions { create: true, direct: true, write: true };
    let file = File::open(&dir.join("regions"), direct).await.unwrap();
    let tasks: RefCell<Vec<Task<()>>> =
        RefCell::new(vec![spawn(TaskPriority::Foreground, foreign(messages, foreign_expected))]);
    let start = |class, future: Local<()>| tasks.borrow_mut().push(spawn(class, future));
    for number in 0..8 {
        start(TaskPriority::Foreground, Box::pin(echoes(echo_work.clone(), port)));
        start(TaskPriority::Foreground, Box::pin(blocks(block_work.clone(), file.clone(), arena.clone(), number)));
        start(TaskPriority::Background, Box::pin(sleepers(sleep_work.clone())));
        start(TaskPriority::Foreground, Box::pin(requests(question_work.clone(), other.clone())));
    }
    start(TaskPriority::Background, Box::pin(file_system_calls(share(5), dir)));
    for task in tasks.take() {
        task.await;
    }
    drop(other);
    // Keep serving until the other shard has sent all its requests.
    serving.await;
    accepting.cancel().await;
    file.close().await.unwrap();
    while arena.in_use() > 0 {
        yield_now().await;
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn start_shard(name: &str, driver: DriverKind, part: ShardWorkload) -> sakia_io::ShardHandle {
    let main = move || -> Local<()> { Box::pin(shard_main(part)) };
    DriverSpawner(driver).start(ShardSpec { name: name.into(), cpu: None }, Box::new(main)).unwrap()
}

#[test]
fn nothing_is_lost_under_mixed_load_on_io_uring() {
    run("uring", [DriverKind::IoUring; 2], 1_000_000);
}

#[test]
fn nothing_is_lost_under_mixed_load_on_epoll() {
    run("epoll", [DriverKind::Epoll; 2], 300_000);
}

/// A process has shards on both drivers if its limit on locked memory admits only some rings.
#[test]
fn nothing_is_lost_between_shards_on_different_drivers() {
    run("both", DriverKind::ALL, 50_000);
}

fn run(name: &str, drivers: [DriverKind; 2], default_ops: u64) {
    let ops = setting("SAKIA_STRESS_OPS", default_ops);
    let seed = setting("SAKIA_STRESS_SEED", u64::from(std::process::id()));
    println!("seed {seed}, {ops} operations");
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("stress-{name}-{}", std::process::id()));
    let foreign_each = ops / 20;
    let (progress, progressed) = mpsc::channel();
    let (to_a, inbox_a) = mailbox(32);
    let (to_b, inbox_b) = mailbox(32);
    let mut threads = Vec::new();
    let mut shards = Vec::new();
    for (name, driver, incoming, other) in [("a", drivers[0], inbox_a, to_b), ("b", drivers[1], inbox_b, to_a)] {
        let (sender, receiver) = mailbox(64);
        threads.extend((0..2).map(|thread| plain_thread(thread, sender.clone(), foreign_each)));
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let part = ShardWorkload {
            work_ops: ops / 2,
            seed,
            dir,
            requests: incoming,
            other,
            foreign: receiver,
            foreign_expected: vec![foreign_each; 2],
            progress: progress.clone(),
        };
        shards.push(start_shard(name, driver, part));
    }
    drop(progress);
    let begun = Instant::now();
    // The channel disconnects when both shards have finished.
    loop {
        match progressed.recv_timeout(STALL) {
            Ok(()) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            Err(mpsc::RecvTimeoutError::Timeout) => panic!("no progress for {STALL:?}"),
        }
    }
    shards.into_iter().for_each(sakia_io::ShardHandle::join);
    threads.into_iter().for_each(|thread: std::thread::JoinHandle<()>| thread.join().unwrap());
    std::fs::remove_dir_all(&dir).unwrap();
    println!("{ops} operations in {:?}", begun.elapsed());
}

fn plain_thread(thread: usize, sender: Sender<(usize, u64)>, count: u64) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let mut gap = 1_u64;
        for value in 0..count {
            let mut message = (thread, value);
            while let Err(error) = sender.try_send(message) {
                let TrySendError::Full(back) = error else { panic!("the shard closed its mailbox early") };
                message = back;
                std::thread::yield_now();
            }
            gap = gap.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            if gap >> 60 == 0 {
                // Pause long enough for the shard to park occasionally.
                std::thread::park_timeout(Duration::from_micros(gap >> 48 & 0xff));
            }
        }
    })
}
