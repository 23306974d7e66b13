//! A generator thread: one glommio executor that runs its share of the producers and consumers.
//!
//! The threads are not pinned, so that they do not compete with pinned brokers on the same host, and `taskset` decides
//! where they run.

use std::fs;
use std::future::Future;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_lite::future;
use glommio::timer::sleep;
use glommio::{LocalExecutorBuilder, Placement, Task};

use super::consume::{Consumer, GroupMember};
use super::context::{LoadContext, Phase};
use super::stats::ThreadStats;
use super::watchdog::Heartbeat;
use super::{cluster, lock, produce};
use crate::cpu_time::ThreadTimes;
use crate::error::BenchError;

/// glommio locks this much memory three times for disk I/O, which the load generator does not use.
const IO_MEMORY_BYTES: usize = 64 << 10;
/// How long the members of a group may take to commit their offsets and leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The part of a thread's state that other threads read.
#[derive(Default)]
pub(super) struct WorkerState {
    pub index: usize,
    pub thread_count: usize,
    pub heartbeat: Heartbeat,
    stats: Mutex<ThreadStats>,
    /// The thread's directory in `/proc`.
    task: OnceLock<PathBuf>,
}

impl WorkerState {
    pub(super) fn new(index: usize, thread_count: usize) -> Self {
        Self { index, thread_count, ..Self::default() }
    }

    pub(super) fn stats(&self) -> MutexGuard<'_, ThreadStats> {
        lock(&self.stats)
    }

    /// Returns the times of the thread, which are zero if they are unknown.
    pub(super) fn times(&self) -> ThreadTimes {
        self.task.get().and_then(|task| ThreadTimes::read(task)).unwrap_or_default()
    }
}

/// What a task needs to know about its load and its thread.
#[derive(Clone)]
pub(super) struct Worker {
    pub load: Arc<LoadContext>,
    pub thread: Arc<WorkerState>,
}

impl Worker {
    /// Starts a task whose failure ends the load. Dropping the result cancels the task.
    pub(super) fn spawn_task(&self, task: impl Future<Output = Result<(), BenchError>> + 'static) -> Task<()> {
        let load = Arc::clone(&self.load);
        glommio::spawn_local(async move {
            if let Err(error) = task.await {
                load.control.fail(error.to_string());
            }
        })
    }

    async fn run(self) {
        let load = &*self.load;
        let mut tasks = Vec::new();
        let mut members = Vec::new();
        if self.thread.index == 0 {
            tasks.push(self.spawn_task(cluster::run_refresh_loop(self.clone())));
        }
        let compressed_bodies = produce::CompressedBodies::for_thread(self.thread.thread_count);
        for client in (self.thread.index..load.client_count()).step_by(self.thread.thread_count) {
            let Some(index) = client.checked_sub(load.producer_count()) else {
                tasks.push(self.spawn_task(produce::run(self.clone(), client, Rc::clone(&compressed_bodies))));
                continue;
            };
            let consumer = Rc::new(Consumer::new(self.clone(), index));
            members.extend(GroupMember::new(&consumer).map(|member| self.spawn_task(member.run())));
            tasks.push(self.spawn_task(consumer.run()));
        }
        let until_stopped = async {
            while load.control.phase() != Phase::Stopping {
                sleep(load.control.poll_interval()).await;
            }
            for task in tasks {
                task.cancel().await;
            }
            let leave = async {
                for member in members {
                    member.await;
                }
            };
            future::or(leave, sleep(LEAVE_TIMEOUT)).await;
            // A cancelled task closes its sockets only when the executor runs it once more.
            sleep(Duration::from_millis(1)).await;
        };
        future::or(until_stopped, self.thread.heartbeat.run()).await;
        self.thread.heartbeat.stop();
    }
}

/// Checks that io_uring is usable, because glommio would otherwise panic.
///
/// # Errors
/// [`BenchError::Invalid`], with advice, if io_uring is missing or forbidden.
pub fn check_io_uring() -> Result<(), BenchError> {
    sakia_io::probe_io_uring_calls().map_err(|cause| {
        BenchError::Invalid(format!(
            "the load generator needs io_uring and has no fallback, but {cause}. Otherwise, run `sakia bench` on \
             another host, since the brokers under test can use either driver, or use Kafka's tool: \
             kafka-producer-perf-test.sh --topic TOPIC --num-records 1000000 --record-size 1000 --throughput -1 \
             --producer-props bootstrap.servers=HOST:PORT"
        ))
    })
}

/// Starts a generator thread, which runs until the load enters [`Phase::Stopping`].
pub(super) fn spawn(load: Arc<LoadContext>, thread: Arc<WorkerState>) -> Result<JoinHandle<()>, BenchError> {
    let builder = thread::Builder::new().name(format!("load-{}", thread.index));
    let worker = Worker { load, thread };
    let spawned = builder.spawn(move || match panic::catch_unwind(AssertUnwindSafe(|| run_executor(&worker))) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => worker.load.control.fail(error.to_string()),
        Err(_) => worker.load.control.fail("a load generator thread panicked".to_owned()),
    });
    spawned.map_err(|error| BenchError::with_context("failed to start a load generator thread", error))
}

fn run_executor(worker: &Worker) -> Result<(), BenchError> {
    let task = fs::read_link("/proc/thread-self").map(|task| Path::new("/proc").join(task));
    if let Some(path) = task.ok().filter(|task| ThreadTimes::read(task).is_some()) {
        worker.thread.task.get_or_init(|| path);
    } else {
        let warning = "the load generator's CPU time is unknown, because /proc/thread-self/schedstat does not exist";
        worker.load.control.warn("cpu", warning.to_owned());
    }
    // The preemption timer keeps its default, because shorter ones trigger the bug that `watchdog` describes.
    let executor =
        LocalExecutorBuilder::new(Placement::Unbound).io_memory(IO_MEMORY_BYTES).make().map_err(|error| {
            let advice = "`ulimit -l` must be at least 512 KiB, and more with many threads";
            BenchError::new(format!("failed to start a load generator thread ({error}); {advice}"))
        })?;
    executor.run(worker.clone().run());
    Ok(())
}
