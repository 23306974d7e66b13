//! Handles AlterPartition, with which a leader changes the ISR, transfers leadership to another ISR member (R15) or
//! switches the acknowledgement mode (R19). Any replica also uses it to report that it has failed (R3, R6).
//!
//! All epochs are checked in log order, when the command is applied (KIP-903).

use sakia_metadata::Image;
use sakia_metadata::image::{IsrMember, LeaderRecovery, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionEpoch, PartitionIndex, TopicId, TopicIdPartition,
};
use sakia_protocol::messages::alter_partition::{
    AlterPartitionRequest, AlterPartitionResponse, PartitionData, PartitionResult, TopicResult,
};
use tracing::debug;

use super::{ApiError, parse_sender};
use crate::command::{
    AckModeSwitch, AlterPartition, FailReplicas, FailedReplica, IsrChange, LeadershipTransfer, ReplicaFailure,
    SwitchAckMode, TransferLeadership,
};
use crate::{Command, Controller, ProposeError};

/// A partition index from the request, with the requested change or the reason that it is invalid.
type PartitionEntry = (i32, Result<RequestedChange, ErrorCode>);

/// The kind of change that a partition requests, with its index in the command for that kind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestedChange {
    Isr(usize),
    LeaderTransfer(usize),
    AckMode(usize),
    /// A failure of the sender's replica.
    ReplicaFailure(usize),
}

pub(super) async fn handle(
    controller: &Controller,
    body: &AlterPartitionRequest,
    version: i16,
) -> Result<AlterPartitionResponse, ApiError> {
    let (broker, broker_epoch) = parse_sender(body.broker_id, body.broker_epoch)?;
    controller.ensure_active().await?;
    let before = controller.image();
    let mut changes: Vec<IsrChange> = Vec::new();
    let mut partitions: Vec<LeadershipTransfer> = Vec::new();
    let mut switches: Vec<AckModeSwitch> = Vec::new();
    let mut replicas: Vec<FailedReplica> = Vec::new();
    let mut topics: Vec<(TopicId, Vec<PartitionEntry>)> = Vec::new();
    for topic in &body.topics {
        let mut entries = Vec::new();
        for entry in &topic.partitions {
            let requested = change(&before, topic.topic_id, entry, version).map(|change| {
                let IsrChange { key, leader_epoch, partition_epoch, .. } = change;
                if let Some(failure) = ReplicaFailure::from_number(entry.replica_failure) {
                    replicas.push(FailedReplica { key, partition_epoch, failure });
                    return RequestedChange::ReplicaFailure(replicas.len() - 1);
                }
                if let Some(to) = BrokerId::from_wire(entry.leadership_transfer.leader_id)
                    && let Some(end) = Offset::from_wire(entry.leadership_transfer.end_offset)
                {
                    partitions.push(LeadershipTransfer { key, leader_epoch, partition_epoch, end, to });
                    return RequestedChange::LeaderTransfer(partitions.len() - 1);
                }
                if let Some(to) = WalAck::from_number(entry.ack_switch.wal_ack)
                    && let Some(log_start) = Offset::from_wire(entry.ack_switch.log_start_offset)
                {
                    switches.push(AckModeSwitch { key, leader_epoch, partition_epoch, to, log_start });
                    return RequestedChange::AckMode(switches.len() - 1);
                }
                changes.push(change);
                RequestedChange::Isr(changes.len() - 1)
            });
            entries.push((entry.partition_index, requested));
        }
        topics.push((topic.topic_id, entries));
    }
    let mut rejected: Vec<(RequestedChange, ProposeError)> = Vec::new();
    if !changes.is_empty() {
        let committed = controller.propose(AlterPartition { broker, broker_epoch, changes }).await?;
        let entries = committed.rejected.into_iter();
        rejected.extend(entries.map(|(index, error)| (RequestedChange::Isr(index), error.into())));
    }
    let transfer_count = partitions.len();
    let transfer = TransferLeadership { broker, broker_epoch, partitions };
    rejected.extend(propose_entries(controller, transfer, transfer_count, RequestedChange::LeaderTransfer).await);
    let switch_count = switches.len();
    let switch = SwitchAckMode { broker, broker_epoch, switches };
    rejected.extend(propose_entries(controller, switch, switch_count, RequestedChange::AckMode).await);
    let failure_count = replicas.len();
    let failures = FailReplicas { broker, broker_epoch, replicas };
    rejected.extend(propose_entries(controller, failures, failure_count, RequestedChange::ReplicaFailure).await);
    let after = controller.image();
    let result = |topic_id: TopicId, (number, change): PartitionEntry| {
        let code = match change {
            Err(code) => Some(code),
            Ok(requested) => rejected.iter().find(|(rejected, _)| *rejected == requested).map(|(_, error)| {
                debug!(%broker, topic = %topic_id, partition = number, "rejected AlterPartition change: {error}");
                error.code()
            }),
        };
        partition_result(&after, topic_id, number, code)
    };
    let topic_result = |(topic_id, entries): (TopicId, Vec<PartitionEntry>)| TopicResult {
        topic_id,
        partitions: entries.into_iter().map(|entry| result(topic_id, entry)).collect(),
    };
    Ok(AlterPartitionResponse { topics: topics.into_iter().map(topic_result).collect(), ..Default::default() })
}

/// Proposes a command unless it has no entries, and returns the entries that failed.
///
/// If the proposal itself fails, all of its entries fail. The request as a whole does not, because its ISR changes
/// have already been committed.
async fn propose_entries(
    controller: &Controller,
    command: impl Into<Command>,
    entries: usize,
    requested: fn(usize) -> RequestedChange,
) -> Vec<(RequestedChange, ProposeError)> {
    if entries == 0 {
        return Vec::new();
    }
    match controller.propose(command).await {
        Ok(committed) => {
            committed.rejected.into_iter().map(|(index, error)| (requested(index), error.into())).collect()
        }
        Err(error) => (0..entries).map(|index| (requested(index), error.clone())).collect(),
    }
}

fn change(image: &Image, topic_id: TopicId, entry: &PartitionData, version: i16) -> Result<IsrChange, ErrorCode> {
    let partition = PartitionIndex::from_wire(entry.partition_index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let recovery = match entry.leader_recovery_state {
        0 => LeaderRecovery::Recovered,
        1 => LeaderRecovery::Recovering,
        _ => return Err(ErrorCode::InvalidRequest),
    };
    // Version 2 has no broker epochs, and later versions may omit them. Both cases mean the current epoch.
    let current_epoch = |broker| image.brokers.get(&broker).map(|registration| registration.epoch);
    let member = |broker: i32, epoch: Option<BrokerEpoch>| {
        let broker = BrokerId::from_wire(broker).ok_or(ErrorCode::InvalidRequest)?;
        let broker_epoch = epoch.or_else(|| current_epoch(broker)).ok_or(ErrorCode::IneligibleReplica)?;
        Ok(IsrMember { broker, broker_epoch })
    };
    let isr: Result<Vec<IsrMember>, ErrorCode> = if version >= 3 {
        let members = entry.new_isr_with_epochs.iter();
        members.map(|state| member(state.broker_id, BrokerEpoch::from_wire(state.broker_epoch))).collect()
    } else {
        entry.new_isr.iter().map(|broker| member(*broker, None)).collect()
    };
    Ok(IsrChange {
        key: TopicIdPartition { topic_id, partition },
        leader_epoch: LeaderEpoch::from_wire(entry.leader_epoch).ok_or(ErrorCode::FencedLeaderEpoch)?,
        partition_epoch: PartitionEpoch::from_wire(entry.partition_epoch).ok_or(ErrorCode::InvalidUpdateVersion)?,
        isr: isr?,
        recovery,
    })
}

fn partition_result(image: &Image, topic_id: TopicId, number: i32, rejected: Option<ErrorCode>) -> PartitionResult {
    let partition = PartitionIndex::from_wire(number);
    let record = partition.and_then(|partition| image.partition(&TopicIdPartition { topic_id, partition }));
    match (rejected, record) {
        (None, Some(record)) => PartitionResult {
            partition_index: number,
            error_code: ErrorCode::None.code(),
            leader_id: BrokerId::to_wire(record.leader),
            leader_epoch: record.leader_epoch.get(),
            isr: record.isr.iter().map(|member| member.broker.get()).collect(),
            leader_recovery_state: i8::from(record.recovery == LeaderRecovery::Recovering),
            partition_epoch: record.partition_epoch.get(),
        },
        (rejected, _) => PartitionResult {
            partition_index: number,
            error_code: rejected.unwrap_or(ErrorCode::UnknownTopicOrPartition).code(),
            ..PartitionResult::default()
        },
    }
}
