//! One of the cluster's buckets, as this broker sees it: its store, its breaker, and how long its answers usually take.
//!
//! Invariant: what one bucket does decides nothing about another: each has its breaker, and its hedges.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use sakia_config::WalSettings;
use sakia_io::{Moment, now};
use sakia_remote::ObjectStore;
use sakia_remote::store::Purpose;
use sakia_remote::store::hedge::Hedge;
use sakia_replication::{Admission, Breaker};
use tracing::{info, warn};

use super::BucketState;

/// A bucket, its store once for each purpose that requests are counted for.
pub(crate) struct Bucket {
    /// Its place in `remote.wal.storage.url`, and so in references and runs (Rule: R13).
    pub(crate) number: u8,
    pub(crate) wal: Rc<dyn ObjectStore>,
    pub(crate) follower: Rc<dyn ObjectStore>,
    pub(crate) search: Rc<dyn ObjectStore>,
    pub(crate) sweep: Rc<dyn ObjectStore>,
    pub(crate) probe: Rc<dyn ObjectStore>,
    pub(crate) warm: Rc<dyn ObjectStore>,
    /// When it answered last, so that there is a connection.
    pub(crate) used_at: Cell<Moment>,
    /// When puts are sent twice.
    pub(crate) put_hedge: RefCell<Hedge>,
    /// When reads for followers are.
    pub(crate) get_hedge: RefCell<Hedge>,
    pub(crate) breaker: RefCell<Breaker>,
    pub(crate) state: BucketState,
}

impl Bucket {
    pub(crate) fn new(number: u8, store: &dyn ObjectStore, settings: &WalSettings, state: BucketState) -> Self {
        Self {
            number,
            wal: store.counting(Purpose::Wal),
            follower: store.counting(Purpose::Follower),
            search: store.counting(Purpose::Search),
            sweep: store.counting(Purpose::Sweep),
            probe: store.counting(Purpose::Probe),
            warm: store.counting(Purpose::Warm),
            used_at: Cell::new(now()),
            put_hedge: RefCell::new(Hedge::new(settings.put_hedge_percent)),
            get_hedge: RefCell::new(Hedge::new(settings.get_hedge_percent)),
            breaker: RefCell::new(Breaker::default()),
            state,
        }
    }

    /// Whether a request may be sent now.
    pub(crate) fn admit(&self, at: Duration) -> Admission {
        self.breaker.borrow_mut().admit(at)
    }

    /// Whether requests are refused at present, a due probe aside.
    pub(crate) fn is_refusing(&self) -> bool {
        self.breaker.borrow().is_open()
    }

    /// It answered as it should.
    pub(crate) fn works(&self) {
        let mut breaker = self.breaker.borrow_mut();
        if breaker.is_open() {
            info!(bucket = self.number, "the bucket works again");
        }
        breaker.succeeded();
        self.state.works(self.number);
        self.used_at.set(now());
    }

    /// It failed, or the way to it.
    pub(crate) fn fails(&self) {
        let mut breaker = self.breaker.borrow_mut();
        let was_open = breaker.is_open();
        breaker.failed(now().as_duration());
        if breaker.is_open() && !was_open {
            warn!(
                bucket = self.number,
                "the bucket does not work: what is written there is replicated by record bytes until it does"
            );
        }
        if let Some(until) = breaker.open_until() {
            self.state.fails_until(self.number, until);
        }
    }
}
