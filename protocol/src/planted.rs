//! Bugs that the simulator must find: known mistakes at the places where the rules of replication stand, switched on one at a
//! time by a test. A check that lets one of them pass would let its like pass.
//!
//! Where a second guard stands behind the first, the mistake leaves out both, and assertions that would end the process before
//! anything is wrong as well: what must show is an invariant that clients or disks see broken.
//!
//! Exists for the feature `planted`, which only tests switch on. Without it `is_planted` is a constant `false`, and nothing of
//! this reaches a program.

/// A mistake, by the rule that it breaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Planted {
    /// R1: a follower reports what is in its memory as stored.
    MemoryEndReported,
    /// R1: a leader counts what is in its memory as stored.
    MemoryEndCounted,
    /// R1: acks=1 is answered before the leader has stored the batch.
    AnsweredUnstored,
    /// R2: a broker that leads again after a restart does so in its old leader epoch.
    EpochReused,
    /// R3: whoever registers again counts as cleanly stopped, also after a power loss.
    UncleanReturnKept,
    /// R4: a batch that was sent again is answered before its original is committed.
    DuplicateAnsweredEarly,
    /// R4: a log that is opened knows the last batch of a producer only, and takes a repetition of the one before it for a gap.
    WindowForgotten,
    /// R4: a batch is taken although its producer sent another one before it, which was refused.
    RefusedOvertaken,
    /// R5: memory that is let go is written over while leases of it are out.
    ChunkReused,
    /// R5: a range that is lent for an object goes on where another leadership begins, and the packer does not look.
    SliceOverEpochEnd,
    /// R7: what was fetched or read under an earlier leadership is still appended: while the log is being cut, and behind
    /// records of a later epoch too, which a log refuses by itself.
    OldResultApplied,
    /// R7: slices that nobody asked for are appended before the leader has seen whether this log is a beginning of its own.
    TailUnchecked,
    /// R7: who waits for an end of an earlier leadership is answered by an end of a later one.
    OldWaiterAnswered,
    /// R8: a truncation leaves references to what is gone, and they are used: a leader hands out slices of earlier epochs, and
    /// a follower takes them. Slices of the current epoch are never wrong, so that rule alone would hide what an index holds.
    IndexNotCut,
    /// R22: a topic that an old image does not know is taken for deleted, and its folders go.
    OldImageBelieved,
    /// R22: the same, and its objects go.
    UnknownTopicFreed,
    /// R22: objects that confirm acks=all are deleted although nothing else holds their records for good.
    NeededDeleted,
    /// R11: who may have become a member of the ISR is not waited for.
    PendingMemberIgnored,
    /// R11: what a follower said of itself before it was registered anew still counts, whatever it has lost since.
    OldRegistrationBelieved,
    /// R13: an object that is put once more lacks its end: that was let go after the first attempt.
    RetryDiffers,
    /// R15: a leader gives its partition away although others lack what it has acknowledged.
    HandedOverEarly,
    /// R18: an object acknowledges what it holds although an earlier one does not stand.
    ObjectOvertakes,
    /// R16: a stream is sealed above its highest object and what may be in flight, not at the lowest number that is missing.
    SealedAtTheTop,
    /// R16: a sealer does not know what was deleted, and takes the first free number for the end.
    SealedWhereCollected,
    /// R16: seals go as soon as their stream is over, whatever its writer still does.
    SealDeleted,
    /// R25: a follower, or a copy, serves what it has stored, whatever its leader has said of it.
    ServedUntold,
    /// R25: who reads the bucket passes on what it holds above the high watermark.
    UncommittedPassedOn,
    /// R17: a leader keeps what its log holds beyond the end of a run that another one followed.
    ForeignTailKept,
    /// R17: a leader takes what it lacks from the run of the one before it, and not from earlier ones.
    EarlierRunsForgotten,
    /// R19: objects confirm acks=all from the moment on in which that is wanted, whatever the bucket holds of the log.
    SwitchedUncovered,
}

#[cfg(feature = "planted")]
mod switched_on {
    use std::cell::Cell;

    use super::Planted;

    thread_local! {
        static PRESENT: Cell<Option<Planted>> = const { Cell::new(None) };
    }

    /// Whether this thread runs with that mistake.
    #[must_use]
    pub fn is_planted(bug: Planted) -> bool {
        PRESENT.get() == Some(bug)
    }

    /// A mistake that this thread makes until this is dropped. A simulated world runs on one thread.
    pub struct Plant(());

    impl Plant {
        /// Begins to make it.
        #[must_use]
        pub fn new(bug: Planted) -> Self {
            assert_eq!(PRESENT.replace(Some(bug)), None, "one mistake at a time, or nobody knows which one was found");
            Self(())
        }
    }

    impl Drop for Plant {
        fn drop(&mut self) {
            PRESENT.set(None);
        }
    }
}

#[cfg(feature = "planted")]
pub use switched_on::{Plant, is_planted};

/// Never: this is no test of the simulator.
#[cfg(not(feature = "planted"))]
#[inline(always)]
#[must_use]
pub const fn is_planted(_: Planted) -> bool {
    false
}
