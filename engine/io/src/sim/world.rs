//! The simulation's scheduler, which steps the shards of all machines on one thread in virtual time.
//!
//! Each tick starts newly spawned shards, processes due events and steps one randomly chosen runnable shard. If no
//! shard is runnable, the clock advances to the next event. After a step, a shard is busy for a random duration, so
//! shards interleave like threads and a busy loop cannot stop the clock.
//!
//! A shard is stepped or dropped only while neither the state nor the shard list is borrowed.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::moment::Moment;
use crate::shard::{LocalMain, Progress, Shard, ShardHandle, ShardMain, ShardSpec, Spawner};
use crate::sim::controls::{ClockControl, DiskControl, NetworkControl};
use crate::sim::driver::Simulated;
use crate::sim::network::Site;
use crate::sim::random::Random;
use crate::sim::state::State;

/// The way in which a machine crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Kills all processes, like `kill -9`. Completed writes and namespace changes survive, and in-flight writes may be
    /// partially applied.
    Kill,
    /// Cuts the power. In addition to the effects of `Kill`, any unsynced block may be lost, and peers are not
    /// notified.
    PowerLoss,
}

/// The error returned when the condition of `run_until` is not met in time.
#[derive(Clone, Debug, thiserror::Error)]
#[error("seed {seed}: condition not met at {at:?} ({cause})")]
pub struct Stalled {
    pub seed: u64,
    pub at: Duration,
    /// Whether the time limit passed or the simulation ran out of events.
    pub cause: &'static str,
}

/// A simulation for one seed. Dropping it drops all tasks and operations.
pub struct World {
    core: Rc<Core>,
}

/// A handle to a simulated machine. Clones refer to the same machine.
#[derive(Clone)]
pub struct Machine {
    core: Rc<Core>,
    site: Site,
}

/// A handle to the result of a future started with [`World::spawn_client`].
pub struct Client<T> {
    result: Rc<RefCell<Option<T>>>,
    done: Rc<Cell<bool>>,
}

struct Core {
    seed: u64,
    state: Rc<RefCell<State>>,
    shards: RefCell<Vec<Place>>,
    /// Chooses which shard runs next. Tests draw from the separate `test_random`.
    random: RefCell<Random>,
    asked: RefCell<Random>,
    starts: Arc<Mutex<Vec<Start>>>,
    local_starts: RefCell<Vec<(Site, String, LocalMain)>>,
    runnable: RefCell<Vec<usize>>,
}

struct Start {
    site: Site,
    spec: ShardSpec,
    main: ShardMain,
}

/// Holds a shard between steps. `shard` is `None` during a step and after the shard has stopped.
struct Place {
    shard: Option<Shard>,
    busy_until: Moment,
    /// The status from the last step. It stays valid, because timers do not change between steps.
    progress: Progress,
    number: usize,
}

enum Choice {
    Step(usize),
    /// No shard is runnable before the given time. `None` means that no event is scheduled.
    Wait(Option<Moment>),
}

enum Turn {
    Stepped,
    Moved,
    /// Nothing happens before the time limit. `idle` means that nothing is scheduled after it either.
    AtLimit {
        idle: bool,
    },
}

impl World {
    pub fn new(seed: u64) -> World {
        let mut random = Random::seeded(seed);
        let state = State::new(&mut random);
        World {
            core: Rc::new(Core {
                seed,
                state: Rc::new(RefCell::new(state)),
                shards: RefCell::new(Vec::new()),
                asked: RefCell::new(random.fork()),
                random: RefCell::new(random),
                starts: Arc::new(Mutex::new(Vec::new())),
                local_starts: RefCell::new(Vec::new()),
                runnable: RefCell::new(Vec::new()),
            }),
        }
    }

    /// Returns the named machine. The first call creates it with an empty disk and the next address (10.0.0.1, 10.0.0.2
    /// and so on).
    pub fn machine(&self, name: &str) -> Machine {
        let site = self.core.state.borrow_mut().machine_named(name);
        Machine { core: Rc::clone(&self.core), site }
    }

    pub fn network(&self) -> NetworkControl {
        NetworkControl { state: Rc::clone(&self.core.state) }
    }

    pub fn now(&self) -> Moment {
        self.core.state.borrow().now
    }

    /// Returns a hash of all operations completed so far. The same seed and test produce the same hash.
    pub fn trace_hash(&self) -> u64 {
        self.core.state.borrow().trace.hash()
    }

    /// Returns the number of operations completed so far.
    pub fn operations(&self) -> u64 {
        self.core.state.borrow().trace.operations()
    }

    /// Returns a new seeded generator for a test's faults and workload. Using it does not affect the simulator's own
    /// random choices.
    pub fn random(&self) -> Random {
        self.core.asked.borrow_mut().fork()
    }

    /// Runs `future` on a new shard on `machine`.
    pub fn spawn_client<T: 'static>(&self, machine: &Machine, future: impl Future<Output = T> + 'static) -> Client<T> {
        let client = Client { result: Rc::new(RefCell::new(None)), done: Rc::new(Cell::new(false)) };
        let (result, done) = (Rc::clone(&client.result), Rc::clone(&client.done));
        let main = async move {
            let value = future.await;
            result.replace(Some(value));
            done.set(true);
        };
        let main: LocalMain = Box::new(move || Box::pin(main));
        self.core.local_starts.borrow_mut().push((machine.site, "client".to_owned(), main));
        client
    }

    /// Runs `future` on a new shard on `machine` and drives the simulation until it completes.
    ///
    /// # Errors
    /// [`Stalled`] if the future does not complete within `limit` of virtual time.
    pub fn block_on<T: 'static>(
        &self,
        machine: &Machine,
        limit: Duration,
        future: impl Future<Output = T> + 'static,
    ) -> Result<T, Stalled> {
        let client = self.spawn_client(machine, future);
        self.run_until(limit, |_| client.is_done())?;
        Ok(client.take().expect("finished client has a result"))
    }

    /// Runs the simulation for `duration` of virtual time.
    pub fn run_for(&self, duration: Duration) {
        let limit = self.now() + duration;
        while !matches!(self.core.turn(limit), Turn::AtLimit { .. }) {}
    }

    /// Runs the simulation until `condition` holds, checking it after every step.
    ///
    /// # Errors
    /// [`Stalled`] if the condition does not hold within `limit` of virtual time.
    pub fn run_until(&self, limit: Duration, condition: impl Fn(&World) -> bool) -> Result<(), Stalled> {
        let limit = self.now() + limit;
        let mut asked = false;
        loop {
            if !asked && condition(self) {
                return Ok(());
            }
            asked = match self.core.turn(limit) {
                Turn::Stepped => false,
                Turn::Moved => true,
                Turn::AtLimit { idle } => {
                    let cause = if idle { "no events are pending" } else { "timed out" };
                    return Err(Stalled { seed: self.core.seed, at: self.now().as_duration(), cause });
                }
            };
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.core.tell_seed();
        }
        self.core.end_all();
    }
}

impl Machine {
    pub fn name(&self) -> String {
        self.core.state.borrow().machines[self.site.0].name.clone()
    }

    pub fn address(&self) -> IpAddr {
        self.core.state.borrow().machines[self.site.0].address
    }

    /// Returns a spawner for this machine, usable from the test or from a shard. Spawning fails while the machine is
    /// down.
    pub fn spawner(&self) -> Arc<dyn Spawner> {
        let up = Arc::clone(&self.core.state.borrow().machines[self.site.0].up);
        Arc::new(MachineSpawner { site: self.site, up, starts: Arc::clone(&self.core.starts) })
    }

    /// Kills all shards of the machine immediately. I/O started by their destructors has no effect. The machine stays
    /// down until `power_on`.
    pub fn crash(&self, crash: Crash) {
        let never_started = self.core.take_starts_of(self.site);
        drop(never_started);
        let shards = self.core.state.borrow().live_shards(self.site);
        let abandoned = self.core.state.borrow_mut().crash(self.site, crash == Crash::PowerLoss);
        drop(abandoned);
        for number in shards {
            let shard = self.core.shards.borrow_mut().get_mut(number).and_then(|place| place.shard.take());
            drop(shard);
        }
    }

    /// Suspends all shards of the machine until `resume` or a crash, like `SIGSTOP`. In-flight disk and network
    /// operations continue, timers become overdue, and peers are not notified.
    pub fn pause(&self) {
        self.core.state.borrow_mut().machines[self.site.0].paused = true;
    }

    /// Resumes the machine's shards, which then observe the time that has passed.
    pub fn resume(&self) {
        self.core.state.borrow_mut().machines[self.site.0].paused = false;
    }

    /// Brings the machine back up with its disk intact and no shards running.
    pub fn up(&self) {
        self.core.state.borrow_mut().power_on(self.site);
    }

    pub fn is_up(&self) -> bool {
        self.core.state.borrow().machines[self.site.0].up.load(Ordering::Relaxed)
    }

    /// Returns the number of shards that were spawned and have not stopped.
    pub fn running_shards(&self) -> usize {
        let starting = self.core.locked_starts().iter().filter(|start| start.site == self.site).count();
        let local = self.core.local_starts.borrow().iter().filter(|(site, ..)| *site == self.site).count();
        starting + local + self.core.state.borrow().live_shards(self.site).len()
    }

    pub fn disk(&self) -> DiskControl {
        DiskControl { state: Rc::clone(&self.core.state), site: self.site }
    }

    pub fn clock(&self) -> ClockControl {
        ClockControl { state: Rc::clone(&self.core.state), site: self.site }
    }

    pub(crate) fn site(&self) -> Site {
        self.site
    }
}

impl<T> Client<T> {
    pub fn is_done(&self) -> bool {
        self.done.get()
    }

    /// Takes the result. Returns `None` if the future has not completed or the result was already taken.
    pub fn take(&self) -> Option<T> {
        self.result.borrow_mut().take()
    }
}

struct MachineSpawner {
    site: Site,
    up: Arc<std::sync::atomic::AtomicBool>,
    starts: Arc<Mutex<Vec<Start>>>,
}

impl Spawner for MachineSpawner {
    /// The shard starts in the next tick of the simulation. Joining its handle returns immediately.
    fn start(&self, spec: ShardSpec, main: ShardMain) -> io::Result<ShardHandle> {
        if !self.up.load(Ordering::Relaxed) {
            return Err(io::Error::new(io::ErrorKind::NotConnected, "the machine is down"));
        }
        let start = Start { site: self.site, spec, main };
        self.starts.lock().unwrap_or_else(PoisonError::into_inner).push(start);
        Ok(ShardHandle::new(|| ()))
    }
}

impl Core {
    fn turn(&self, limit: Moment) -> Turn {
        self.begin_shards();
        self.state.borrow_mut().advance();
        let next = match self.choose() {
            Choice::Step(number) => {
                self.step(number);
                return Turn::Stepped;
            }
            Choice::Wait(next) => next,
        };
        let mut state = self.state.borrow_mut();
        match next {
            Some(next) if next <= limit => {
                assert!(next > state.now, "all due events must have been processed");
                state.now = next;
                Turn::Moved
            }
            _ => {
                state.now = limit.max(state.now);
                Turn::AtLimit { idle: next.is_none() }
            }
        }
    }

    fn begin_shards(&self) {
        // Creating a main future may spawn more shards, so repeat until none are pending.
        loop {
            let mut starts: Vec<(Site, String, LocalMain)> = std::mem::take(&mut *self.locked_starts())
                .into_iter()
                .map(|start| (start.site, start.spec.name, start.main as LocalMain))
                .collect();
            starts.append(&mut self.local_starts.borrow_mut());
            if starts.is_empty() {
                return;
            }
            for (site, name, main) in starts {
                self.begin_shard(site, name, main);
            }
        }
    }

    fn take_starts_of(&self, of: Site) -> (Vec<Start>, Vec<(Site, String, LocalMain)>) {
        let starts = self.locked_starts().extract_if(.., |start| start.site == of).collect();
        let local_starts = self.local_starts.borrow_mut().extract_if(.., |(site, ..)| *site == of).collect();
        (starts, local_starts)
    }

    fn begin_shard(&self, site: Site, name: String, main: LocalMain) {
        if !self.state.borrow().machines[site.0].up.load(Ordering::Relaxed) {
            return;
        }
        let number = self.state.borrow_mut().new_shard(site);
        let driver = Simulated::new(Rc::clone(&self.state), number);
        let shard = self.or_tell_seed(|| Shard::new(name, Box::new(driver), main));
        let place = Place { shard: Some(shard), busy_until: self.state.borrow().now, progress: Progress::Busy, number };
        let mut shards = self.shards.borrow_mut();
        assert_eq!(shards.len(), number, "shard indexes of the state and the World must match");
        shards.push(place);
    }

    /// Picks a random runnable shard, or returns the time of the next event if there is none.
    fn choose(&self) -> Choice {
        let mut runnable = self.runnable.borrow_mut();
        runnable.clear();
        let state = self.state.borrow();
        let mut next = state.next_at();
        for place in &*self.shards.borrow() {
            match place.runs_at(&state) {
                Some(at) if at <= state.now => runnable.push(place.number),
                at => next = next.into_iter().chain(at).min(),
            }
        }
        match runnable.len() {
            0 => Choice::Wait(next),
            1 => Choice::Step(runnable[0]),
            len => Choice::Step(runnable[self.random.borrow_mut().index(len)]),
        }
    }

    fn step(&self, number: usize) {
        let mut shard = self.shards.borrow_mut()[number].shard.take().expect("chosen shard is present");
        let progress = self.or_tell_seed(|| shard.step());
        let alive = self.state.borrow().shards[number].alive;
        if !alive || progress == Progress::Ended {
            return drop(shard);
        }
        let cost = {
            let mut state = self.state.borrow_mut();
            let range = state.times.step.clone();
            state.now + state.random.duration(&range)
        };
        let place = &mut self.shards.borrow_mut()[number];
        place.shard = Some(shard);
        place.busy_until = cost;
        place.progress = progress;
    }

    fn end_all(&self) {
        let starts = std::mem::take(&mut *self.locked_starts());
        drop(starts);
        let local = self.local_starts.take();
        drop(local);
        let count = self.shards.borrow().len();
        for number in 0..count {
            let shard = self.shards.borrow_mut()[number].shard.take();
            drop(shard);
        }
    }

    fn or_tell_seed<R>(&self, act: impl FnOnce() -> R) -> R {
        catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|panic| {
            self.tell_seed();
            resume_unwind(panic)
        })
    }

    #[expect(clippy::print_stderr, reason = "a failing run must print its seed even without a tracing subscriber")]
    fn tell_seed(&self) {
        let at = self.state.try_borrow().map(|state| state.now.as_duration()).unwrap_or_default();
        eprintln!("simulation with seed {} failed at virtual time {at:?}", self.seed);
    }

    fn locked_starts(&self) -> std::sync::MutexGuard<'_, Vec<Start>> {
        self.starts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place {
    /// Returns when the shard can next run, or `None` if it is waiting for an external event.
    fn runs_at(&self, state: &State) -> Option<Moment> {
        let shard = self.shard.as_ref().filter(|_| !state.is_paused(self.number))?;
        let woken = self.progress == Progress::Busy || shard.is_ready() || state.has_completions(self.number);
        match self.progress {
            _ if woken => Some(self.busy_until.max(state.now)),
            Progress::Idle(Some(timer)) => Some(timer.max(self.busy_until).max(state.now)),
            Progress::Idle(None) | Progress::Busy | Progress::Ended => None,
        }
    }
}
