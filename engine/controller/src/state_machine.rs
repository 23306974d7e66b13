//! The Raft state machine, which applies committed entries to the metadata image.
//!
//! The image, the recent events and the applied index change together, with no `.await` between them. A published image
//! is immutable. An entry that this release cannot decode, or a format level that it does not support, stops the node.

use std::cell::{Ref, RefCell};
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use openraft::async_runtime::WatchSender;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_io::wall_clock_ms;
use sakia_metadata::event::{Event, VotersChanged};
use sakia_metadata::feature::FORMAT_FEATURE;
use sakia_metadata::image::{FeatureRange, Image};
use sakia_metadata::timeline::{Timeline, Timelines};
use sakia_protocol::ids::{ControllerEpoch, MetadataIndex};
use usize_cast::FromUsize;

use crate::apply::{Decision, decide_proposal};
use crate::change_log::log_changes;
use crate::command::{Command, Proposal};
use crate::election::is_unclean;
use crate::error::CommandError;
use crate::migration::{self, EarlyReplay, ReplayStep};
use crate::quorum::member::{Member, Members};
use crate::raft_types::{Entry, LogId, Membership, Outcome, Quorum, Term};
use crate::recent::RecentEvents;
use crate::snapshot::{LoadedSnapshot, SnapshotMeta};
use crate::version_check::check_level;
use crate::{snapshot, watch};

/// The state after the last applied entry.
struct AppliedState {
    image: Arc<Image>,
    timelines: Timelines,
    /// The index of the first of the blank entries at the end of the log. Each new Raft leader appends one.
    blank_since: Option<MetadataIndex>,
    applied: Option<LogId>,
    membership: Membership,
    recent: RecentEvents,
    /// Election statistics. They are `None` until this node first becomes active, so log replay is not counted.
    elections: Option<ElectionStats>,
    format_levels: FeatureRange,
    /// The second image that is kept for as long as an early build may have written the entries.
    early: Option<Box<EarlyReplay>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ElectionStats {
    pub count: u64,
    /// The number of elections whose leader may be missing acknowledged records.
    pub unclean: u64,
    /// The total time from proposing the elections to applying them.
    pub total_latency: Duration,
}

impl ElectionStats {
    /// Counts the elections in `events`. `image` must be the state before the events.
    fn add(&mut self, image: &Image, events: &[Event], total_latency: Duration) {
        let count = events.iter().filter(|event| is_election(image, event)).count();
        let unclean = events.iter().filter(|event| log_if_unclean(image, event)).count();
        self.count += u64::from_usize(count);
        self.unclean += u64::from_usize(unclean);
        self.total_latency += total_latency * u32::try_from(count).expect("partition count should fit in u32");
    }
}

/// A handle to the state, which Raft updates and the controller reads. Clones share the same state.
#[derive(Clone)]
pub(crate) struct StateMachine {
    machine: Rc<RefCell<AppliedState>>,
    applied_index: Rc<watch::Sender<MetadataIndex>>,
    dir: Rc<Path>,
}

impl StateMachine {
    /// Loads the newest snapshot in `dir`, or starts with an empty image.
    pub(crate) async fn open(dir: &Path, format_levels: FeatureRange) -> io::Result<Self> {
        snapshot::remove_unfinished(dir).await?;
        let (early, image, timelines, applied, membership) = match snapshot::load(dir).await? {
            Some(LoadedSnapshot { meta, timelines, image, encoded_image, .. }) => (
                EarlyReplay::from_snapshot(&image, &encoded_image),
                image,
                timelines,
                meta.last_log_id,
                meta.last_membership,
            ),
            None => {
                (Some(EarlyReplay::from_start()), Image::default(), Timelines::default(), None, Membership::default())
            }
        };
        check_format_level(format_levels, image.format_level())?;
        let index = image.index;
        let recent = RecentEvents::new(index);
        let machine = AppliedState {
            image: Arc::new(image),
            timelines,
            blank_since: None,
            applied,
            membership,
            recent,
            elections: None,
            format_levels,
            early,
        };
        let applied_index = Rc::new(watch::Sender::new(index));
        Ok(Self { machine: Rc::new(RefCell::new(machine)), applied_index, dir: dir.into() })
    }

    pub(crate) fn image(&self) -> Arc<Image> {
        Arc::clone(&self.machine.borrow().image)
    }

    pub(crate) fn timelines(&self) -> Ref<'_, Timelines> {
        Ref::map(self.machine.borrow(), |machine| &machine.timelines)
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.machine.borrow().applied
    }

    /// Returns the controller epoch with which this controller proposes its activation.
    pub(crate) fn activation_epoch(&self) -> ControllerEpoch {
        self.machine.borrow().early.as_ref().map_or(migration::ACTIVATION, |early| early.activation_epoch())
    }

    /// Starts counting elections and logging changes to brokers, leaders and ISRs.
    pub(crate) fn start_tracking_elections(&self) {
        self.machine.borrow_mut().elections.get_or_insert_default();
    }

    pub(crate) fn elections(&self) -> ElectionStats {
        self.machine.borrow().elections.unwrap_or_default()
    }

    pub(crate) fn events_after(&self, index: MetadataIndex) -> Option<Vec<(MetadataIndex, Event)>> {
        self.machine.borrow().recent.after(index)
    }

    pub(crate) async fn wait_for_entry_after(&self, index: MetadataIndex) {
        let mut applied = self.applied_index.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        let _ = applied.wait_for(|applied| *applied > index).await;
    }

    pub(crate) async fn apply_entry(&mut self, entry: Entry) -> io::Result<Outcome> {
        let index = metadata_index(entry.log_id.index);
        let (outcome, is_migrated) = self.machine.borrow_mut().apply_entry(index, entry)?;
        self.applied_index.send_replace(index);
        if is_migrated {
            // With this snapshot, a build that lacks the migration can start on the directory too.
            self.get_snapshot_builder().await.build_snapshot().await?;
            tracing::info!(%index, "migrated the metadata log of an early build");
        }
        Ok(outcome)
    }
}

impl AppliedState {
    /// Applies an entry. Also returns whether it has completed the migration of an early log.
    fn apply_entry(&mut self, index: MetadataIndex, entry: Entry) -> io::Result<(Outcome, bool)> {
        let mut is_migrated = false;
        let is_blank = matches!(entry.payload, EntryPayload::Blank);
        let result = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.membership = Membership::new(Some(entry.log_id), membership);
                None
            }
            EntryPayload::Normal(bytes) => {
                let proposal = Proposal::decode(&bytes.0).map_err(io::Error::other)?;
                let result = self.apply_proposal(index, &proposal)?;
                match self.early.take().map(|early| early.apply(index, &proposal, &result, &self.image)) {
                    Some(ReplayStep::Undecided(early)) => self.early = Some(early),
                    Some(ReplayStep::Migrated(image)) => {
                        self.image = image;
                        is_migrated = true;
                    }
                    Some(ReplayStep::Current) | None => {}
                }
                Some(result)
            }
        };
        self.blank_since = if is_blank { self.blank_since.or(Some(index)) } else { None };
        let mut events = if let Some(Ok(decision)) = &result { decision.events.clone() } else { Vec::new() };
        events.extend(self.update_voters(index));
        if is_migrated {
            // The cached events lead to the image that was replaced.
            self.recent = RecentEvents::new(index);
        } else {
            self.recent.add(index, events);
        }
        Arc::make_mut(&mut self.image).advance(index);
        self.applied = Some(entry.log_id);
        Ok((Outcome { result }, is_migrated))
    }

    /// Copies the voters' endpoints from the membership into the image, from which brokers learn them.
    fn update_voters(&mut self, index: MetadataIndex) -> Option<Event> {
        let voters = Members::of(&self.membership).voter_listeners();
        if voters == self.image.voters {
            return None;
        }
        let event = VotersChanged { voters }.into();
        Arc::make_mut(&mut self.image).apply(index, &event);
        Some(event)
    }

    fn apply_proposal(
        &mut self,
        index: MetadataIndex,
        proposal: &Proposal,
    ) -> io::Result<Result<Decision, CommandError>> {
        let result = decide_proposal(&self.image, index, proposal);
        if let (Command::UpdateFeatures(command), Ok(_)) = (&proposal.command, &result)
            && let Some(&level) = command.levels.get(FORMAT_FEATURE)
        {
            check_format_level(self.format_levels, level)?;
        }
        match &result {
            Ok(decision) => {
                if let Some(elections) = &mut self.elections {
                    let total_latency = u64::try_from(wall_clock_ms() - proposal.wall_clock_ms).unwrap_or(0);
                    elections.add(&self.image, &decision.events, Duration::from_millis(total_latency));
                    log_changes(&self.image, index, &decision.events);
                }
                let image = Arc::make_mut(&mut self.image);
                for event in &decision.events {
                    image.apply(index, event);
                }
                if let Command::ActivateController(command) = &proposal.command {
                    // Every activation proposes a random incarnation, although only the first one adopts it.
                    let controller_epoch = image.controller_epoch;
                    // Another history may have commands where this one has the blank entries.
                    let start = self.blank_since.unwrap_or(index);
                    self.timelines.push(Timeline { id: command.incarnation, controller_epoch, start });
                }
            }
            Err(error) => tracing::debug!(%index, %error, "command rejected"),
        }
        Ok(result)
    }
}

fn check_format_level(supported: FeatureRange, level: i16) -> io::Result<()> {
    check_level(supported, level).map_err(|error| io::Error::other(format!("{error}; upgrade this controller")))
}

/// Returns whether the event elects a new partition leader.
fn is_election(image: &Image, event: &Event) -> bool {
    let Event::PartitionChanged(changed) = event else { return false };
    let leader = changed.partition.leader;
    leader.is_some() && image.partition(&changed.key).is_some_and(|before| before.leader != leader)
}

/// Logs a warning and returns `true` if the event is an unclean election.
fn log_if_unclean(image: &Image, event: &Event) -> bool {
    let Event::PartitionChanged(changed) = event else { return false };
    let Some(before) = image.partition(&changed.key).filter(|before| is_unclean(before, &changed.partition)) else {
        return false;
    };
    let topic = image.topic(&changed.key.topic_id).map_or("", |topic| &topic.name);
    if topic == WAL_METADATA_TOPIC && before.replicas != changed.partition.replicas {
        // The partition has moved to or from a stand-in, and its owner keeps the records (R24).
        return false;
    }
    if image.restore.is_some_and(|restore| restore.first_leader_epoch == before.leader_epoch) {
        // The first leader of a restored partition takes its records from the buckets, whichever replica it is.
        return false;
    }
    tracing::warn!(
        topic,
        partition = %changed.key.partition,
        broker = changed.partition.leader.map(|leader| leader.get()),
        last_known_leader = before.last_known_leader.map(|leader| leader.get()),
        "unclean leader election; acknowledged records may be lost"
    );
    true
}

pub(crate) fn metadata_index(index: u64) -> MetadataIndex {
    MetadataIndex::new(i64::try_from(index).expect("log indexes stay below 2^63"))
}

impl RaftStateMachine<Quorum> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let machine = self.machine.borrow();
        Ok((machine.applied, machine.membership.clone()))
    }

    async fn apply<Entries>(&mut self, mut entries: Entries) -> io::Result<()>
    where
        Entries: Stream<Item = io::Result<EntryResponder<Quorum>>> + Unpin + OptionalSend,
    {
        while let Some(next) = poll_fn(|cx| Pin::new(&mut entries).poll_next(cx)).await {
            let (entry, responder) = next?;
            let outcome = self.apply_entry(entry).await?;
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotWriter> {
        let awaits_migration = {
            let machine = self.machine.borrow();
            machine.early.as_ref().is_some_and(|early| early.would_replace(&machine.image))
        };
        if awaits_migration && !force { None } else { Some(self.get_snapshot_builder().await) }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let machine = self.machine.borrow();
        let meta = SnapshotMeta { last_log_id: machine.applied, last_membership: machine.membership.clone() };
        SnapshotWriter {
            meta,
            timelines: machine.timelines.clone(),
            image: Arc::clone(&machine.image),
            dir: self.dir.to_path_buf(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Bytes) -> io::Result<()> {
        let LoadedSnapshot { meta: found, timelines, image, encoded_image, bytes } =
            snapshot::decode(data).map_err(io::Error::other)?;
        if found.last_log_id != meta.last_log_id {
            return Err(io::Error::other("the snapshot's last log ID does not match its metadata"));
        }
        check_format_level(self.machine.borrow().format_levels, image.format_level())?;
        snapshot::save(&self.dir, meta.last_log_id, bytes.to_vec()).await?;
        let index = image.index;
        {
            let mut machine = self.machine.borrow_mut();
            machine.recent = RecentEvents::new(index);
            machine.early = EarlyReplay::from_snapshot(&image, &encoded_image);
            machine.image = Arc::new(image);
            machine.timelines = timelines;
            machine.blank_since = None;
            machine.applied = meta.last_log_id;
            machine.membership = meta.last_membership.clone();
        }
        self.applied_index.send_replace(index);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<Term, u64, Member, Bytes>>> {
        let loaded = snapshot::load(&self.dir).await?;
        Ok(loaded.map(|loaded| Snapshot { meta: loaded.meta, snapshot: loaded.bytes }))
    }
}

/// Builds a snapshot from an immutable image.
pub(crate) struct SnapshotWriter {
    meta: SnapshotMeta,
    timelines: Timelines,
    image: Arc<Image>,
    dir: PathBuf,
}

impl RaftSnapshotBuilder<Quorum> for SnapshotWriter {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<Term, u64, Member, Bytes>> {
        let meta = self.meta.clone();
        let image = Arc::clone(&self.image);
        let timelines = self.timelines.clone();
        let bytes = sakia_io::blocking(move || snapshot::encode(&meta, &timelines, &image)).await;
        snapshot::save(&self.dir, self.meta.last_log_id, bytes.clone()).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: bytes.into() })
    }
}
