//! Room that the tasks of a shard share: they take some, wait in line where there is none, and give it back.
//!
//! Used for bytes of answers that clients have not read yet, for reads of cold segments, and for requests that rest.
//!
//! Invariant: nobody overtakes who waits, so that one who wants much is not passed by for ever. What is held ends with its
//! [`Held`], whichever way the task that holds it ends.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use crate::Signal;

/// Of what is left, one taker gets at most this part: the more is held, the less each further one gets, and slow ones
/// cannot take everything.
const PART_OF_THE_REST: usize = 4;

/// Room of one shard.
pub struct Room {
    size: usize,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    taken: usize,
    /// Who waits, in order. One that gave up is passed over.
    line: VecDeque<Rc<Place>>,
}

/// A place in the line.
struct Place {
    turn: Signal,
}

impl Room {
    /// Room for `size`.
    #[must_use]
    pub fn new(size: usize) -> Rc<Self> {
        Rc::new(Self { size, state: RefCell::default() })
    }

    /// One of as many as there is room for.
    pub async fn take_one(self: &Rc<Self>) -> Held {
        self.take(1, 1).await
    }

    /// Up to `wanted`, and no less than `least` of it: less than was wanted when little is left. Waits while not even that
    /// is left, or others wait already. A future dropped midway holds nothing and leaves the line.
    pub async fn take(self: &Rc<Self>, wanted: usize, least: usize) -> Held {
        let least = least.min(wanted).min(self.size);
        let mut waiting = None;
        loop {
            if let Some(held) = self.try_take(wanted, least, waiting.as_ref()) {
                return held;
            }
            let waiting = waiting.get_or_insert_with(|| Waiting::new(self));
            waiting.place.turn.wait().await;
        }
    }

    fn try_take(self: &Rc<Self>, wanted: usize, least: usize, waiting: Option<&Waiting>) -> Option<Held> {
        let mut state = self.state.borrow_mut();
        let is_first = match (state.line.front(), waiting) {
            (None, _) => true,
            (Some(first), Some(waiting)) => Rc::ptr_eq(first, &waiting.place),
            (Some(_), None) => false,
        };
        let left = self.size.saturating_sub(state.taken);
        if !is_first || left < least {
            return None;
        }
        let amount = wanted.min(least.max(left / PART_OF_THE_REST));
        state.taken += amount;
        Some(Held { room: self.clone(), amount })
    }

    /// Nothing yet, for somebody who must go on although there is no room; what it then uses is counted by [`Held::settle`].
    pub fn beyond(self: &Rc<Self>) -> Held {
        Held { room: self.clone(), amount: 0 }
    }

    /// Which part of it nobody holds, 0 to 1.
    #[must_use]
    pub fn free(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "a share")]
        let taken = self.state.borrow().taken as f64 / self.size as f64;
        (1.0 - taken).max(0.0)
    }

    /// Whether somebody waits for room.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        !self.state.borrow().line.is_empty()
    }

    fn wake_first(&self) {
        if let Some(first) = self.state.borrow().line.front() {
            first.turn.raise();
        }
    }
}

/// Somebody in the line; leaves it when dropped.
struct Waiting {
    room: Rc<Room>,
    place: Rc<Place>,
}

impl Waiting {
    fn new(room: &Rc<Room>) -> Self {
        let place = Rc::new(Place { turn: Signal::new() });
        room.state.borrow_mut().line.push_back(place.clone());
        Self { room: room.clone(), place }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.room.state.borrow_mut().line.retain(|place| !Rc::ptr_eq(place, &self.place));
        // Served or not: what is left may be enough for the next one.
        self.room.wake_first();
    }
}

/// Room that is held until this is dropped.
#[must_use = "dropped, it is given back"]
pub struct Held {
    room: Rc<Room>,
    amount: usize,
}

impl Held {
    /// How much.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// From now on it is what is really used. More than was taken is counted too, even beyond the room.
    pub fn settle(&mut self, used: usize) {
        {
            let mut state = self.room.state.borrow_mut();
            state.taken = state.taken - self.amount + used;
        }
        self.amount = used;
        self.room.wake_first();
    }

    /// Whether somebody waits for this room.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.room.is_wanted()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.settle(0);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    fn now<F: Future>(future: F) -> Option<F::Output> {
        poll(pin!(future))
    }

    #[test]
    fn the_less_is_left_the_less_a_taker_gets_and_never_less_than_it_needs() {
        let room = Room::new(800);
        let first = now(room.take(500, 10)).unwrap();
        assert_eq!(first.amount(), 200, "a quarter");
        let second = now(room.take(5, 10)).unwrap();
        assert_eq!(second.amount(), 5, "no more than it wanted");
        let mut held = vec![first, second];
        while let Some(more) = now(room.take(500, 10)) {
            assert!(more.amount() >= 10);
            held.push(more);
        }
        let taken: usize = held.iter().map(Held::amount).sum();
        assert!((791..=800).contains(&taken), "{taken} of 800");
        drop(held);
        assert_eq!(now(room.take(500, 10)).unwrap().amount(), 200, "all of it came back");
    }

    #[test]
    fn nobody_overtakes_and_who_gives_up_lets_the_next_one_pass() {
        let room = Room::new(10);
        let all = now(room.take(10, 10)).unwrap();
        let mut large = Box::pin(room.take(8, 8));
        let mut small = Box::pin(room.take(1, 1));
        assert!(poll(large.as_mut()).is_none() && poll(small.as_mut()).is_none());
        assert!(all.is_wanted());
        let mut all = all;
        all.settle(5);
        assert!(poll(small.as_mut()).is_none(), "the large one was there first");
        drop(large);
        let held = poll(small.as_mut()).expect("it is the first now");
        assert!(!room.is_wanted());
        drop((all, held));
        assert_eq!(now(room.take(10, 10)).unwrap().amount(), 10);
    }

    #[test]
    fn what_is_used_beyond_the_room_is_counted() {
        let room = Room::new(10);
        let all = now(room.take(10, 10)).unwrap();
        let mut beyond = room.beyond();
        beyond.settle(7);
        drop(all);
        assert!(now(room.take(4, 4)).is_none(), "three are left");
        drop(beyond);
        assert!(now(room.take(4, 4)).is_some());
    }
}
