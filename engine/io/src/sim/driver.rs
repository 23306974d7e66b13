//! The simulated driver, which forwards a shard's operations to the state that all shards of a `World` share.
//!
//! Blocking closures run, and abandoned operations are dropped, only while the state is not borrowed, because both can
//! wake tasks on other shards.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::driver::{Completion, DetachedSocket, Driver, Handle, Op, OpId, Outcome, Unpark, Wait};
use crate::instant::Instant;
use crate::resolver::Resolver;
use crate::sim::network::Waiter;
use crate::sim::state::State;

pub(crate) struct SimDriver {
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) shard: usize,
}

/// A detached stream stays among the resources of its previous shard, which closes it if no other shard attaches it.
struct StreamInTransit {
    shard: usize,
    number: u64,
}

impl Driver for SimDriver {
    fn push(&mut self, id: OpId, op: Op) {
        self.state.borrow_mut().begin(self.shard, id, op);
    }

    fn cancel(&mut self, id: OpId) {
        self.state.borrow_mut().cancel(self.shard, id);
    }

    fn turn(&mut self, wait: Wait, completions: &mut Vec<Completion>) {
        assert!(wait == Wait::No, "the simulated driver cannot block; only the World advances time");
        let closures = {
            let mut state = self.state.borrow_mut();
            let shard = &mut state.shards[self.shard];
            completions.append(&mut shard.completed);
            std::mem::take(&mut shard.closures)
        };
        for (id, closure) in closures {
            closure();
            let mut state = self.state.borrow_mut();
            state.complete(Waiter { shard: self.shard, op: id }, "blocking", Outcome::Done(Ok(())));
            completions.append(&mut state.shards[self.shard].completed);
        }
    }

    fn listen(&mut self, address: SocketAddr) -> io::Result<(u64, SocketAddr)> {
        self.state.borrow_mut().listen(self.shard, address)
    }

    fn buffer_in_kernel(&mut self, stream: &Handle, bytes: usize) -> usize {
        self.state.borrow_mut().buffer_in_kernel(self.shard, stream, bytes)
    }

    fn detach_stream(&mut self, number: u64) -> DetachedSocket {
        Box::new(StreamInTransit { shard: self.shard, number })
    }

    fn attach_stream(&mut self, socket: DetachedSocket) -> Option<u64> {
        let stream = socket.downcast::<StreamInTransit>().expect("all shards of a simulation have this driver");
        self.state.borrow_mut().move_resource(stream.shard, stream.number, self.shard)
    }

    fn resolver(&self) -> Resolver {
        let state = self.state.borrow();
        state.machines[state.shards[self.shard].machine_id.0].resolver.clone()
    }

    fn now(&self) -> Instant {
        self.state.borrow().now
    }

    /// Simulated time does not advance during a blocking call, so this clock advances whenever it is read.
    fn blocking_clock(&self) -> fn() -> Instant {
        const TICK: Duration = Duration::from_millis(1);
        thread_local!(static ELAPSED: Cell<Duration> = const { Cell::new(Duration::ZERO) });
        || Instant::from_duration(ELAPSED.replace(ELAPSED.get() + TICK))
    }

    fn wall_clock_ms(&self) -> i64 {
        let state = self.state.borrow();
        let site = state.shards[self.shard].machine_id;
        state.machines[site.0].clock.read_ms(state.now)
    }

    fn fill_random(&mut self, bytes: &mut [u8]) {
        self.state.borrow_mut().random.fill(bytes);
    }

    fn unparker(&self) -> Arc<dyn Unpark> {
        Arc::new(NoopUnparker)
    }

    fn stop(&mut self) {
        let abandoned = self.state.borrow_mut().end_shard(self.shard);
        drop(abandoned);
    }
}

/// Does nothing, because the `World` polls each shard for readiness.
struct NoopUnparker;

impl Unpark for NoopUnparker {
    fn wake(&self) {}
}
