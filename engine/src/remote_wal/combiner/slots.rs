//! Slots for PUTs, and which of a broker's two streams gets the next one. Pure.
//!
//! Rule: R26. Invariant: both streams together never put more objects at once than there are slots. A free slot is offered first to the
//! stream that holds fewer, and where both hold as many to the one that did not get the last: so neither waits for more than one object of
//! the other, and a stream whose objects take long keeps half of the slots at most while the other one wants them.

use std::cell::Cell;

/// One of a broker's streams of objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stream {
    /// Of topics that replicas confirm.
    Plain,
    /// Of topics that the bucket confirms.
    Gapless,
}

/// The slots of one broker.
pub(crate) struct Slots {
    pub(crate) all: usize,
    pub(crate) plain: Cell<usize>,
    pub(crate) gapless: Cell<usize>,
    pub(crate) last: Cell<Stream>,
}

impl Slots {
    /// So many, all free.
    pub(crate) fn new(all: usize) -> Self {
        Self { all, plain: Cell::new(0), gapless: Cell::new(0), last: Cell::new(Stream::Plain) }
    }

    /// How many are free.
    pub(crate) fn free(&self) -> usize {
        self.all - self.plain.get() - self.gapless.get()
    }

    /// How many a stream holds.
    pub(crate) fn held(&self, stream: Stream) -> usize {
        self.of(stream).get()
    }

    /// In which order the streams are offered the next one.
    pub(crate) fn order(&self) -> [Stream; 2] {
        let (plain, gapless) = (self.plain.get(), self.gapless.get());
        if plain < gapless || plain == gapless && self.last.get() == Stream::Gapless {
            [Stream::Plain, Stream::Gapless]
        } else {
            [Stream::Gapless, Stream::Plain]
        }
    }

    /// A stream begins to put an object.
    pub(crate) fn take(&self, stream: Stream) {
        assert!(self.free() > 0, "no more objects are put than there are slots");
        self.of(stream).set(self.of(stream).get() + 1);
        self.last.set(stream);
    }

    /// An object is not being put any more.
    pub(crate) fn give_back(&self, stream: Stream) {
        self.of(stream).set(self.of(stream).get() - 1);
    }

    fn of(&self, stream: Stream) -> &Cell<usize> {
        match stream {
            Stream::Plain => &self.plain,
            Stream::Gapless => &self.gapless,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both streams want every slot.
    fn fill(slots: &Slots) {
        while slots.free() > 0 {
            slots.take(slots.order()[0]);
        }
    }

    #[test]
    fn streams_that_both_want_the_only_slot_take_turns() {
        let slots = Slots::new(1);
        let got: Vec<Stream> = (0..4)
            .map(|_| {
                let stream = slots.order()[0];
                slots.take(stream);
                slots.give_back(stream);
                stream
            })
            .collect();
        assert_eq!(got, [Stream::Gapless, Stream::Plain, Stream::Gapless, Stream::Plain]);
    }

    #[test]
    fn a_stream_that_took_everything_gives_half_of_it_to_one_that_comes_later() {
        let slots = Slots::new(4);
        (0..4).for_each(|_| slots.take(Stream::Gapless));
        for _ in 0..2 {
            slots.give_back(Stream::Gapless);
            assert_eq!(slots.order()[0], Stream::Plain);
            fill(&slots);
        }
        assert_eq!((slots.held(Stream::Plain), slots.held(Stream::Gapless)), (2, 2));
        // However quick the objects of one are: the slow ones of the other keep what they have, and get no more.
        for _ in 0..10 {
            slots.give_back(Stream::Plain);
            fill(&slots);
            assert_eq!((slots.held(Stream::Plain), slots.held(Stream::Gapless)), (2, 2));
        }
    }
}
