//! Mutations for testing the simulator: known bugs in replication, transactions and compaction that a test enables one
//! at a time. A checker that misses a mutation would also miss a real bug of that kind.
//!
//! A mutation also disables any second guard or assertion that would stop it early, because the test must detect a
//! violated invariant in client responses or on disk.
//!
//! This file is not part of the normal build. `mutations.patch` includes it as `sakia_protocol::mutation`.

use std::cell::Cell;

/// A mutation. Each variant cites the rule (docs/design/replication.md) or the invariant
/// (docs/design/invariants.md) that it violates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// R1: A follower reports its in-memory log end offset as written.
    FollowerReportsUnwritten,
    /// R1: A leader treats its in-memory log end offset as written.
    LeaderCountsUnwritten,
    /// R1: A leader acknowledges an acks=1 batch before writing it.
    AckBeforeWrite,
    /// R2: A broker that leads again after a restart reuses its old leader epoch.
    ReuseLeaderEpoch,
    /// R3: Every re-registration is treated as following a clean shutdown, even after a power loss.
    IgnoreUncleanShutdown,
    /// R3: A crash counts as a clean shutdown if the boot ID is unchanged, even after a remount.
    TrustBootId,
    /// R3: The last eligible replica is elected although its log is missing.
    ElectMissingLog,
    /// R4: A duplicate batch is acknowledged before the original is committed.
    AckDuplicateEarly,
    /// R4: Log recovery restores only the last batch of each producer, so a retry of an earlier batch looks like a
    /// sequence gap.
    ForgetProducerBatches,
    /// R4: A batch is accepted although an earlier batch of the same producer was rejected.
    OvertakeRejectedBatch,
    /// R5: A released memory chunk is overwritten while it is still leased.
    ReuseLeasedChunk,
    /// R5: A range queued for upload extends across a leader epoch boundary, and the packer does not check for that.
    SliceSpansEpochs,
    /// R7: A follower appends data fetched in an earlier leader epoch, even during truncation or after records of a
    /// later epoch. The log's own epoch check is disabled too.
    ApplyStaleFetch,
    /// R7: A follower appends unrequested slices before the leader has checked its log for divergence.
    SkipDivergenceCheck,
    /// R7: A request that waits for an offset of an earlier leader epoch is completed by progress in a later epoch.
    CompleteStaleWaiter,
    /// R8: Truncation leaves stale references in the WAL index, the leader serves slices of earlier epochs, and
    /// followers accept them. Serving only the current epoch would hide the stale entries.
    SkipIndexTruncation,
    /// R22: A topic that is missing from a stale metadata image is treated as deleted, and its directories are removed.
    DeleteDirsOnStaleImage,
    /// R22: A topic that is missing from a stale metadata image is treated as deleted, and its WAL objects are removed.
    DeleteWalOnStaleImage,
    /// R22: WAL objects are deleted while they are the only durable copy of acknowledged records.
    DeleteNeededObjects,
    /// R11: The leader does not wait for a replica whose addition to the ISR is pending.
    IgnorePendingIsrMember,
    /// R11: The leader trusts the position that a follower reported before it re-registered, although it may have lost
    /// data since.
    TrustStaleBrokerEpoch,
    /// R13: A retried PUT lacks the end of the object, because that buffer was released after the first attempt.
    TruncatePutRetry,
    /// R15: A leader transfers leadership before the other replicas have all records that it acknowledged.
    TransferLeadershipEarly,
    /// R18: The records of an object are acknowledged before all earlier objects are durable.
    AckObjectOutOfOrder,
    /// R16: A stream is sealed above its highest object and any in-flight uploads, instead of at the first missing
    /// sequence number.
    SealAboveGap,
    /// R16: Sealing ignores garbage collection, and mistakes the first deleted sequence number for the end of the
    /// stream.
    SealAtDeletedObject,
    /// R16: A seal is deleted as soon as its stream has ended, although the old writer may still be running.
    DeleteSealEarly,
    /// R25: A follower or read replica serves records above the high watermark that it received from the leader.
    ServeUncommitted,
    /// R25: A client that reads the bucket directly returns records above the high watermark.
    DirectReadUncommitted,
    /// R17: A new leader keeps local records beyond the end of a WAL epoch that another epoch has superseded.
    KeepDivergentTail,
    /// R17: A new leader recovers missing records only from the previous WAL epoch, and ignores earlier ones.
    SkipEarlierWalEpochs,
    /// R19: A switch to object acks takes effect immediately, before the remote WAL holds the existing log.
    SwitchAcksBeforeUpload,
    /// R27: The removal of a replica keeps the leader epoch, so its fetches count when it is added again.
    KeepEpochOnRemoval,
    /// R28: A partition opens its first WAL epoch without waiting for a backup of the metadata.
    SkipFirstBackup,
    /// R29: A new replica skips the records in tiered storage without restoring the state of the log from there.
    SkipTieredState,
    /// R29: A replica that truncates into a remote segment continues without producer state.
    SkipTieredReplay,
    /// R30: The scan after an unclean election reads fill objects like any others.
    ScanFillObjects,
    /// R22: Events of tiered storage are committed without a sync, and leaders do not repair the resulting gaps.
    SkipTierEventSync,
    /// R22: The topics of the coordinators are not synced although a topic has object acknowledgement.
    SkipCoordinatorSync,
    /// I6: A segment whose records have no timestamps never expires.
    IgnoreModificationTime,
    /// R1: Startup deletes the journal without writing its entries to the segments.
    SkipJournalReplay,
    /// R5: Replay ignores the journal fence, and writes the entries of batches that the log has truncated. Recovery
    /// takes what remains of an overwritten batch for a torn write.
    ReplayBelowFence,
    /// R3: Replay does not report missing journal records, so the broker registers as if it had lost nothing.
    IgnoreJournalCorruption,
    /// I11: The last stable offset passes a transaction whose marker is not below the high watermark.
    IgnoreUnreplicatedMarker,
    /// I11: Log recovery does not add the markers that it replays to the transaction index.
    SkipTxnIndexRecovery,
    /// I11: Truncation leaves the entries of truncated markers in the transaction index.
    SkipTxnIndexTruncation,
    /// I11: A leader appends a verified batch although its transaction has ended during the verification.
    IgnoreVerificationGuard,
    /// I11: A coordinator that loads a prepared transaction assumes that its markers have been written.
    SkipMarkersAfterLoad,
    /// I11: The group coordinator commits pending offsets at any marker.
    CommitAbortedOffsets,
    /// Liveness: The controller ignores that a broker is stalled.
    IgnoreStalls,
    /// Liveness: The controller ignores that followers cannot reach their leader.
    IgnoreUnreachableLeaders,
    /// R31: A leader ends its WAL epoch in a replaced stream at its log end offset, above the uploaded records.
    EndWalEpochAboveUploads,
    /// R31: A leader does not notice that the stream of its WAL epoch was replaced.
    StayInReplacedStream,
    /// R21: A leader copies segments to tiered storage before its backfill has finished.
    TierDuringBackfill,
    /// R21: A leader that is backfilling lets a new replica start at its first local segment, and the replica does not
    /// wait for the earlier records to appear in tiered storage.
    FollowBackfillingLeader,
    /// R21: A transaction whose marker is beyond the fetched records counts as committed during a backfill.
    IgnoreLaterMarkers,
    /// R21: A deposed leader discards its partly backfilled log while its successor may still fail to recover.
    DiscardLogBeforeRecovery,
    /// R3: An empty partition directory counts as an intact log.
    TrustEmptiedDirectory,
    /// R32: The successor of a takeover assumes that its log matches that of the previous leader.
    TrustLogAfterTakeover,
    /// R33: A takeover completes a reassignment.
    RemoveReplicaAtTakeover,
    /// R16: A successor seals a stream that has neither a checkpoint nor its first object.
    SealVanishedStream,
    /// R17: A leader does not compare a partly backfilled log with tiered storage.
    TrustBackfillingLog,
    /// R17: A leader keeps the producer state of records that were replaced and then deleted.
    LeaderKeepsStaleProducers,
    /// R17: A follower keeps the producer state of records that were replaced and then deleted.
    FollowerKeepsStaleProducers,
    /// R35: A leader starts relayed requests in the order in which they arrive.
    IgnoreRelayPredecessor,
    /// R35: A leader runs a relayed request of an earlier session.
    AcceptRequestOfOtherSession,
    /// R36: A relay sends a batch to a new leader while earlier ones are on their way to the old one.
    ChangeRouteAtOnce,
    /// R36: A relay sends a batch although an earlier one of the same producer has failed.
    RelayPastRejectedBatch,
    /// R36: A leader accepts the batches of a zone on any route.
    AcceptStaleRoute,
    /// I12: The cleaner passes the last stable offset, so records of open transactions supersede others.
    CleanPastStableOffset,
    /// I12: Records of aborted transactions enter the key map.
    MapAbortedKeys,
    /// I12: The cleaner removes a tombstone without waiting for `delete.retention.ms`.
    DropTombstoneAtOnce,
    /// I12: Log recovery deletes a swap file instead of completing the swap.
    SkipSwapRecovery,
    /// I13: A coordinator that loads a classic group starts no session timers, so it waits for a dead member.
    SkipSessionsAfterLoad,
    /// I13: A broker rolls and copies its segments early only if its own disk is short of space.
    IgnoreFullFollowers,
    /// I13: A full disk rejects transaction markers like any other batch.
    RejectMarkersOnFullDisk,
    /// I4: A follower with many producers evicts all but the most recent ones.
    EvictActiveProducers,
    /// I14: Retention unlinks the files of a segment while it holds the write lock of the log.
    UnlinkUnderWriteLock,
    /// I13: Every connection attempt starts its own lookup, and abandons it at its deadline.
    LookUpForEachAttempt,
    /// R26: Recovery and backfill send one GET for each partition and object.
    DownloadEachSlice,
    /// R22: A restore takes the stores without finding out whether their owner is running.
    RestoreWithoutChallenge,
    /// R13: Brokers use a store whichever history of their cluster owns it.
    IgnoreOwnershipLog,
    /// I15: When the first lock of a share-partition expires, so do all the others.
    ExpireAllLocks,
    /// I15: A locked record is stored as if it had been accepted.
    StoreLocksAsAccepted,
    /// I15: Accepted records above the start offset are not stored.
    ForgetAcceptedRanges,
    /// I16: A member receives a task that another one has not given up yet.
    AssignUnrevokedTask,
}

thread_local! {
    static ENABLED: Cell<Option<Mutation>> = const { Cell::new(None) };
}

impl Mutation {
    /// Returns whether this mutation is enabled on the current thread. A simulation runs on a single thread.
    pub fn is_enabled(self) -> bool {
        ENABLED.get() == Some(self)
    }

    /// Enables this mutation on the current thread until the guard is dropped.
    #[must_use]
    pub fn enable(self) -> MutationGuard {
        assert_eq!(ENABLED.replace(Some(self)), None, "only one mutation may be enabled at a time");
        MutationGuard(())
    }
}

/// Disables the current mutation when it is dropped.
pub struct MutationGuard(());

impl Drop for MutationGuard {
    fn drop(&mut self) {
        ENABLED.set(None);
    }
}

/// Returns whether the named [`Mutation`] is enabled.
#[macro_export]
macro_rules! mutated {
    ($name:ident) => {
        $crate::mutation::Mutation::$name.is_enabled()
    };
}
