//! Tests for partitions with `remote.wal.ack=object` (R14, R15, R18).

use super::*;
use crate::election::is_unclean;

fn with_object_topic() -> Cluster {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create_with(&[&[1, 2]], &[("remote.wal.ack", "object"), ("min.insync.replicas", "2")]);
    cluster
}

impl Cluster {
    fn open_wal_epoch_command(&self, start: i64) -> OpenWalEpoch {
        let leader = self.partition().leader.unwrap_or(id(1));
        OpenWalEpoch {
            broker: leader,
            stream_epoch: self.image.stream_epoch(leader).unwrap(),
            incarnation: self.image.incarnation,
            bucket: 2,
            wal_epochs: vec![NewWalEpoch {
                key: key(0),
                leader_epoch: self.partition().leader_epoch,
                first_object: 7,
                start: Offset::new(start),
                log_start: Offset::ZERO,
                tiered_end_offset: Offset::ZERO,
            }],
        }
    }

    pub(super) fn open(&mut self, start: i64) -> Decision {
        self.apply(self.open_wal_epoch_command(start)).unwrap()
    }

    /// Sets the topic's `remote.wal.ack`.
    fn set_ack_mode(&mut self, value: &str) {
        let change = ConfigChange {
            name: "remote.wal.ack".to_owned(),
            operation: ConfigOperation::Set,
            value: value.to_owned(),
        };
        self.apply(SetConfigs { resource: ConfigResource::Topic(topic_id(1)), changes: vec![change] }).unwrap();
    }

    fn ack_switch(&self, to: WalAck, log_start: i64) -> SwitchAckMode {
        let leader = self.partition().leader.unwrap();
        let leader_epoch = self.partition().leader_epoch;
        let partition_epoch = self.partition().partition_epoch;
        let switch =
            AckModeSwitch { key: key(0), leader_epoch, partition_epoch, to, log_start: Offset::new(log_start) };
        SwitchAckMode { broker: leader, broker_epoch: self.epoch(leader.get()), switches: vec![switch] }
    }

    fn switch(&mut self, to: WalAck, log_start: i64) -> Decision {
        self.apply(self.ack_switch(to, log_start)).unwrap()
    }

    fn starts(&self) -> Vec<(i32, i64)> {
        self.partition()
            .wal_epochs
            .iter()
            .map(|wal_epoch| (wal_epoch.leader_epoch.get(), wal_epoch.start.get()))
            .collect()
    }
}

#[test]
fn start_of_open_wal_epoch_only_decreases_and_not_below_the_oldest_one() {
    let mut cluster = with_object_topic();
    cluster.open(10);
    cluster.open(5);
    assert_eq!(cluster.starts(), [(0, 10)]);
    cluster.fence(1);
    cluster.open(30);
    cluster.open(20);
    assert_eq!(cluster.starts(), [(0, 10), (1, 20)]);
    assert!(cluster.open(30).events.is_empty(), "the first request arrives again");
    cluster.open(5);
    assert_eq!(cluster.starts(), [(1, 10)]);
}

#[test]
fn only_current_leader_opens_wal_epoch_and_only_once() {
    let mut cluster = with_object_topic();
    let rejection = |cluster: &mut Cluster, change: &dyn Fn(&mut OpenWalEpoch)| {
        let mut command = cluster.open_wal_epoch_command(0);
        change(&mut command);
        cluster.apply(command).map(|decision| decision.rejected.into_iter().next().map(|(_, error)| error))
    };
    let epoch = cluster.epoch(2);
    let not_leader = rejection(&mut cluster, &|wal_epoch| (wal_epoch.broker, wal_epoch.stream_epoch) = (id(2), epoch));
    assert!(matches!(not_leader, Ok(Some(CommandError::InvalidRequest { .. }))));
    let later = rejection(&mut cluster, &|wal_epoch| wal_epoch.wal_epochs[0].leader_epoch = LeaderEpoch::new(1));
    assert_eq!(later, Ok(Some(CommandError::NotController)));
    let stale = rejection(&mut cluster, &|wal_epoch| wal_epoch.stream_epoch = BrokerEpoch::new(1));
    assert_eq!(stale, Err(CommandError::StaleBrokerEpoch { broker: id(1) }));
    let other_incarnation = rejection(&mut cluster, &|wal_epoch| wal_epoch.incarnation = Uuid::from_bytes([77; 16]));
    assert!(matches!(other_incarnation, Err(CommandError::InvalidRequest { .. })));
    assert_eq!(cluster.starts(), []);

    assert!(matches!(cluster.open(0).events[..], [Event::PartitionChanged(_), Event::StreamFloorSet(_)]));
    let again = cluster.open(5);
    assert_eq!((again.events.len(), again.rejected.len()), (0, 0), "a retry does not change the open WAL epoch");
    assert_eq!(cluster.starts(), [(0, 0)]);
    cluster.fence(1);
    assert_eq!(cluster.leader(), Some(2));
    cluster.open(30);
    assert_eq!(cluster.starts(), [(0, 0), (1, 30)]);
    cluster.fence(2);
    cluster.apply(registration(1, 9)).unwrap();
    cluster.unfence(1);
    let back = cluster.apply(cluster.open_wal_epoch_command(29)).unwrap();
    assert!(matches!(back.rejected[..], [(0, CommandError::InvalidRequest { .. })]), "start offsets never decrease");
}

#[test]
fn switch_to_object_ack_requires_wal_to_cover_log_start() {
    let mut cluster = Cluster::with_brokers(2);
    cluster.create(&[&[1, 2]]);
    let rejected = |decision: Decision| matches!(decision.rejected[..], [(0, CommandError::InvalidRequest { .. })]);
    assert!(
        rejected(cluster.apply(cluster.open_wal_epoch_command(0)).unwrap()),
        "the topic uses replica acknowledgement"
    );
    cluster.set_ack_mode("object");
    assert!(rejected(cluster.switch(WalAck::Object, 40)), "no WAL epoch is open");
    cluster.open(40);
    assert!(rejected(cluster.switch(WalAck::Object, 39)));
    assert!(rejected(cluster.switch(WalAck::Replica, 40)), "the mode does not match the topic config");
    assert_eq!(cluster.partition().wal_ack, WalAck::Replica);
    assert_eq!(cluster.switch(WalAck::Object, 40).events.len(), 1);
    assert_eq!(cluster.partition().wal_ack, WalAck::Object);
    assert_eq!(Image::decode(&cluster.image.encode()).unwrap(), cluster.image);
}

#[test]
fn before_switch_leaders_come_from_isr_and_reset_wal_epochs() {
    let mut cluster = Cluster::with_brokers(3);
    cluster.create(&[&[1, 2, 3]]);
    cluster.set_ack_mode("object");
    cluster.open(40);
    cluster.apply(cluster.change(&[1, 2])).unwrap();
    cluster.fence(1);
    cluster.open(30);
    assert_eq!(cluster.starts(), [(1, 30)], "the previous WAL epoch is dropped");
    cluster.fence(2);
    assert_eq!(cluster.leader(), None, "broker 3 may be missing acknowledged records");
}

#[test]
fn switch_to_replica_ack_requires_current_isr_and_clears_elr() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    cluster.set_ack_mode("replica");
    let stale = cluster.ack_switch(WalAck::Replica, 0);
    cluster.apply(cluster.change(&[1])).unwrap();
    let late = cluster.apply(stale).unwrap();
    assert_eq!(late.rejected, [(0, CommandError::InvalidUpdateVersion)], "the ISR has changed");
    cluster.switch(WalAck::Replica, 0);
    let partition = cluster.partition();
    assert_eq!((partition.wal_ack, &partition.wal_epochs[..], &partition.elr[..]), (WalAck::Replica, &[][..], &[][..]));
    cluster.fence(1);
    assert_eq!(cluster.leader(), None, "broker 2 is outside the ISR and cannot recover from the WAL");
}

#[test]
fn leader_with_open_wal_epoch_keeps_partition_until_fenced() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    let broker = id(1);
    let broker_epoch = cluster.epoch(1);
    cluster.apply(ControlledShutdown { broker, broker_epoch }).unwrap();
    cluster.fence(3);
    assert_eq!(cluster.leader(), Some(1), "a stopping leader still acknowledges writes");
    cluster.fence(1);
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (Some(2), 1));
}

#[test]
fn new_leader_starts_at_end_offset_of_leadership_transfer() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    let mut transfer = cluster.transfer_leadership(2);
    let end = Offset::new(30);
    transfer.partitions[0].end = end;
    cluster.apply(transfer).unwrap();
    assert_eq!((cluster.leader(), cluster.partition().wal_epochs[0].end), (Some(2), Some(end)));
    assert_eq!(cluster.partition().current_wal_epoch(), None);
    let below = cluster.open(end.get() - 1);
    assert!(matches!(below.rejected[..], [(0, CommandError::InvalidRequest { .. })]));
    cluster.open(end.get());
    assert_eq!(cluster.starts(), [(0, 0), (1, end.get())]);
    assert_eq!(Image::decode(&cluster.image.encode()).unwrap(), cluster.image);
}

#[test]
fn any_replica_is_elected_cleanly_with_object_ack() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    let change = cluster.change(&[1]);
    cluster.apply(change).unwrap();
    cluster.fence(1);
    assert_eq!((cluster.leader(), cluster.isr()), (Some(2), vec![2]), "broker 2 is elected from outside the ISR");
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovered);
}

#[test]
fn fenced_broker_with_wal_epochs_must_register_again() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    let broker = id(1);
    let broker_epoch = cluster.epoch(1);
    cluster.fence(1);
    let back = cluster.apply(UnfenceBroker { broker, broker_epoch });
    assert_eq!(back, Err(CommandError::StaleBrokerEpoch { broker }), "its WAL stream may be sealed");
    cluster.apply(registration(1, 1)).unwrap();
    assert!(cluster.epoch(1) > broker_epoch, "the same process gets a new broker epoch");
    cluster.unfence(1);
    assert!(cluster.image.brokers[&broker].is_active());
    cluster.fence(2);
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn wal_epochs_below_log_start_are_pruned_and_rest_round_trip() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    for (broker, start) in [(1, 10), (2, 20), (1, 30)] {
        cluster.fence(broker);
        cluster.apply(registration(broker, u8::try_from(start).unwrap() + 50)).unwrap();
        cluster.unfence(broker);
        cluster.open(start);
    }
    assert_eq!(cluster.starts(), [(0, 0), (1, 10), (2, 20), (3, 30)]);
    let leader = cluster.leader().unwrap();
    let start = 40;
    cluster.fence(leader);
    let mut command = cluster.open_wal_epoch_command(start);
    command.wal_epochs[0].log_start = Offset::new(20);
    cluster.apply(command).unwrap();
    assert_eq!(cluster.starts(), [(2, 20), (3, 30), (4, 40)], "the WAL epoch that ends at 20 is pruned");
    let image = Image::decode(&cluster.image.encode()).unwrap();
    assert_eq!(image, cluster.image);
}

#[test]
fn stream_floor_is_monotonic_frozen_by_fencing_and_removed_with_last_wal_epoch() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    let broker = id(1);
    let broker_epoch = cluster.epoch(1);
    let floor = |floor| SetStreamFloor { broker, broker_epoch, stream_epoch: broker_epoch, floor };
    let known = |cluster: &Cluster| cluster.image.stream_floors.get(&(broker, broker_epoch)).copied();
    let set = cluster.apply(floor(5)).unwrap().events;
    cluster.apply(floor(3)).unwrap();
    assert_eq!(known(&cluster), Some(5));
    assert_eq!(hex(&set[0].encode()), format!("0d00000001{:016x}{:016x}", broker_epoch.get(), 5));
    cluster.fence(1);
    assert_eq!(cluster.apply(floor(9)), Err(CommandError::StaleBrokerEpoch { broker }));
    cluster.apply(registration(1, 8)).unwrap();
    assert_eq!(known(&cluster), Some(5), "its WAL epoch has no successor yet");
    assert_eq!(Image::decode(&cluster.image.encode()).unwrap(), cluster.image);
    cluster.open(10);
    cluster.apply(registration(1, 9)).unwrap();
    assert_eq!(known(&cluster), None);
}

#[test]
fn replaced_stream_takes_no_wal_epochs_and_keeps_its_floor_while_it_may_be_sealed() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    let broker = id(1);
    let broker_epoch = cluster.epoch(1);
    let stale = Err(CommandError::StaleBrokerEpoch { broker });
    let set_floor = |stream_epoch, floor| SetStreamFloor { broker, broker_epoch, stream_epoch, floor };
    let latest_index = |cluster: &Cluster| BrokerEpoch::new(cluster.image.index.get());
    let floors = |cluster: &Cluster| cluster.image.stream_floors.values().copied().collect::<Vec<_>>();
    cluster.apply(set_floor(broker_epoch, 5)).unwrap();
    let future = BrokerEpoch::new(cluster.image.index.get() + 1);
    assert!(matches!(cluster.apply(set_floor(future, 0)), Err(CommandError::InvalidRequest { .. })));

    let in_old_stream = cluster.open_wal_epoch_command(0);
    let second = latest_index(&cluster);
    cluster.apply(set_floor(second, 0)).unwrap();
    assert_eq!((cluster.image.stream_epoch(broker), floors(&cluster)), (Some(second), vec![5, 0]));
    assert_eq!(cluster.apply(in_old_stream), stale);
    assert_eq!(cluster.apply(set_floor(broker_epoch, 9)), stale);

    cluster.apply(cluster.transfer_leadership(1)).unwrap();
    assert_eq!((cluster.leader(), cluster.leader_epoch(), cluster.isr()), (Some(1), 1, vec![1, 2]));
    cluster.open(10);
    cluster.apply(set_floor(second, 3)).unwrap();
    cluster.apply(set_floor(latest_index(&cluster), 0)).unwrap();
    assert_eq!(floors(&cluster), [3, 0], "no successor will seal the first stream");

    cluster.apply(ControlledShutdown { broker, broker_epoch }).unwrap();
    assert_eq!(cluster.leader(), Some(1), "the owner of an open WAL epoch leads until it is fenced");
    cluster.fence(1);
    assert_eq!(cluster.leader(), Some(2));
    assert_eq!(cluster.apply(UnfenceBroker { broker, broker_epoch }), stale);
}

#[test]
fn automatic_unclean_election_never_skips_wal_objects() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    cluster.fence(2);
    cluster.fence(1);
    cluster.apply(set_config(ConfigResource::Cluster, UNCLEAN_ELECTION, "true")).unwrap();
    cluster.unfence(2);
    cluster.apply(set_config(ConfigResource::Topic(topic_id(1)), UNCLEAN_ELECTION, "true")).unwrap();
    assert_eq!((cluster.leader(), cluster.partition().recovery), (Some(2), LeaderRecovery::Recovered));
}

#[test]
fn unclean_election_lets_recovering_leader_skip_missing_wal_objects() {
    let mut cluster = with_object_topic();
    let elect = |cluster: &mut Cluster| {
        let election = ElectLeaders { election: ElectionType::Unclean, partitions: vec![key(0)] };
        let before = cluster.partition().clone();
        let rejected = cluster.apply(election).unwrap().rejected;
        (rejected.into_iter().next().map(|(_, error)| error), is_unclean(&before, cluster.partition()))
    };
    let needless = (Some(CommandError::ElectionNotNeeded), false);
    assert_eq!(elect(&mut cluster), needless, "there is no WAL epoch to recover");
    cluster.open(0);
    let mut transfer = cluster.transfer_leadership(2);
    transfer.partitions[0].end = Offset::new(100);
    cluster.apply(transfer).unwrap();
    cluster.open(100);
    assert_eq!(elect(&mut cluster), needless, "the leader has finished recovery");
    cluster.fence(2);
    assert_eq!(elect(&mut cluster), (None, true));
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (Some(1), 3), "the same leader gets a new epoch");
    assert_eq!(elect(&mut cluster), needless, "unclean recovery was already requested");
    cluster.open(60);
    assert_eq!(cluster.starts(), [(0, 0), (3, 60)]);
    assert_eq!(cluster.partition().wal_epochs[0].end, Some(Offset::new(60)));
    assert_eq!(cluster.partition().recovery, LeaderRecovery::Recovered, "the next recovery is clean again");
}

#[test]
fn log_start_offset_is_tracked_while_wal_epochs_exist() {
    let mut cluster = with_object_topic();
    let open = |cluster: &mut Cluster, log_start| {
        let mut command = cluster
            .open_wal_epoch_command(cluster.partition().wal_epochs.last().map_or(0, |wal_epoch| wal_epoch.start.get()));
        command.wal_epochs[0].log_start = Offset::new(log_start);
        cluster.apply(command).unwrap();
        assert_eq!(Image::decode(&cluster.image.encode()).unwrap(), cluster.image);
        cluster.partition().log_start.get()
    };
    assert_eq!(open(&mut cluster, 0), 0);
    assert_eq!(
        [30, 20].map(|log_start| open(&mut cluster, log_start)),
        [30, 30],
        "a delayed request does not lower the offset"
    );
    assert_eq!(cluster.partition().wal_epochs.len(), 1);
    cluster.fence(1);
    assert_eq!(open(&mut cluster, 35), 35);
    cluster.set_ack_mode("replica");
    cluster.switch(WalAck::Replica, 0);
    assert_eq!(cluster.partition().log_start, Offset::ZERO);
}

#[test]
fn empty_and_tiered_wal_epochs_are_pruned() {
    let mut cluster = with_object_topic();
    let lead = |cluster: &mut Cluster, start, tiered_end_offset| {
        let mut command = cluster.open_wal_epoch_command(start);
        command.wal_epochs[0].tiered_end_offset = Offset::new(tiered_end_offset);
        let rejected = cluster.apply(command).unwrap().rejected;
        let starts: Vec<i64> = cluster.starts().into_iter().map(|(_, start)| start).collect();
        let leader = cluster.leader().unwrap();
        cluster.restart(leader, |_| ());
        cluster.unfence(leader);
        (starts, rejected)
    };
    assert_eq!(lead(&mut cluster, 0, 0).0, [0]);
    assert_eq!(lead(&mut cluster, 10, 0).0, [0, 10]);
    assert_eq!(lead(&mut cluster, 10, 0).0, [0, 10], "the previous WAL epoch was empty");
    assert_eq!(lead(&mut cluster, 20, 9).0, [0, 10, 20], "the first WAL epoch is only partly tiered");
    assert_eq!(lead(&mut cluster, 30, 10).0, [10, 20, 30]);
    assert_eq!(lead(&mut cluster, 40, 35).0, [30, 40]);
    let max = i64::try_from(ClusterLimit::WalEpochsPerPartition.initial_value()).unwrap();
    for start in 41..39 + max {
        assert_eq!(lead(&mut cluster, start, 35).1, []);
    }
    let full = lead(&mut cluster, 40 + max, 35).1;
    assert!(matches!(full[..], [(0, CommandError::LimitExceeded { .. })]), "{full:?}");
    assert_eq!(lead(&mut cluster, 40 + max, 41).1, [], "tiering frees entries in the list");
}

#[test]
fn leader_prunes_older_wal_epochs_once_they_are_tiered() {
    let mut cluster = with_object_topic();
    cluster.open(0);
    cluster.fence(1);
    cluster.open(30);
    let report = |cluster: &mut Cluster, tiered_end_offset| {
        let mut command = cluster.open_wal_epoch_command(30);
        command.wal_epochs[0].tiered_end_offset = Offset::new(tiered_end_offset);
        let events = cluster.apply(command).unwrap().events.len();
        (events, cluster.starts())
    };
    assert_eq!(report(&mut cluster, 29), (0, vec![(0, 0), (1, 30)]));
    assert_eq!(report(&mut cluster, 30), (1, vec![(1, 30)]));
    assert_eq!(report(&mut cluster, 31), (0, vec![(1, 30)]));
}
