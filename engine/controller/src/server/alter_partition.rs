//! Handles AlterPartition, with which a leader changes the ISR, transfers leadership to another ISR member (R15) or
//! switches the acknowledgement mode (R19).
//!
//! All epochs are checked in log order, when the command is applied (KIP-903).

use sakia_metadata::Image;
use sakia_metadata::image::{IsrMember, LeaderRecovery, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionEpoch, PartitionIndex, PartitionKey, TopicId,
};
use sakia_protocol::messages::alter_partition::{
    AlterPartitionRequest, AlterPartitionResponse, PartitionData, PartitionResult, TopicResult,
};
use tracing::debug;

use super::ControllerApi;
use crate::command::{AckSwitch, AlterPartition, HandOver, HandedOver, IsrChange, SwitchAck};
use crate::{Command, ProposeError};

/// A partition index from the request, with the requested change or the reason that it is invalid.
type Row = (i32, Result<Asked, ErrorCode>);

/// The kind of change that a partition requests, with its index in the command for that kind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    /// An ISR change.
    Isr(usize),
    /// A leadership transfer.
    Leader(usize),
    /// A switch of the acknowledgement mode.
    Ack(usize),
}

impl ControllerApi {
    pub(super) async fn alter_partition(&self, body: AlterPartitionRequest, version: i16) -> AlterPartitionResponse {
        match self.altered(body, version).await {
            Ok(topics) => AlterPartitionResponse { topics, ..AlterPartitionResponse::default() },
            Err(error_code) => AlterPartitionResponse { error_code, ..AlterPartitionResponse::default() },
        }
    }

    async fn altered(&self, body: AlterPartitionRequest, version: i16) -> Result<Vec<TopicResult>, i16> {
        let ids = (BrokerId::from_wire(body.broker_id), BrokerEpoch::from_wire(body.broker_epoch));
        let (Some(broker), Some(broker_epoch)) = ids else { return Err(ErrorCode::StaleBrokerEpoch.code()) };
        self.activation().await.map_err(|error| error.code())?;
        let before = self.controller.image();
        let mut changes: Vec<IsrChange> = Vec::new();
        let mut partitions: Vec<HandedOver> = Vec::new();
        let mut switches: Vec<AckSwitch> = Vec::new();
        let mut topics: Vec<(TopicId, Vec<Row>)> = Vec::new();
        for topic in body.topics {
            let mut rows = Vec::new();
            for row in topic.partitions {
                let asked = change(&before, topic.topic_id, &row, version).map(|change| {
                    let IsrChange { key, leader_epoch, partition_epoch, .. } = change;
                    if let Some((to, end)) = next_leader(&row) {
                        partitions.push(HandedOver { key, leader_epoch, partition_epoch, end, to });
                        return Asked::Leader(partitions.len() - 1);
                    }
                    if let Some((to, log_start)) = switch(&row) {
                        switches.push(AckSwitch { key, leader_epoch, partition_epoch, to, log_start });
                        return Asked::Ack(switches.len() - 1);
                    }
                    changes.push(change);
                    Asked::Isr(changes.len() - 1)
                });
                rows.push((row.partition_index, asked));
            }
            topics.push((topic.topic_id, rows));
        }
        let mut refused: Vec<(Asked, ProposeError)> = Vec::new();
        if !changes.is_empty() {
            let committed = self.controller.propose(AlterPartition { broker, broker_epoch, changes }).await;
            let rows = committed.map_err(|error| error.code())?.refused.into_iter();
            refused.extend(rows.map(|(place, error)| (Asked::Isr(place), error.into())));
        }
        let (handed, switched) = (partitions.len(), switches.len());
        let hand_over = HandOver { broker, broker_epoch, partitions };
        refused.extend(self.refused_of(hand_over, handed, Asked::Leader).await);
        let switch = SwitchAck { broker, broker_epoch, switches };
        refused.extend(self.refused_of(switch, switched, Asked::Ack).await);
        let after = self.controller.image();
        let result = |topic_id: TopicId, (number, change): Row| {
            let code = match change {
                Err(code) => Some(code.code()),
                Ok(asked) => refused.iter().find(|(refused, _)| *refused == asked).map(|(_, error)| {
                    debug!(%broker, topic = %topic_id, partition = number, "rejected AlterPartition change: {error}");
                    error.code()
                }),
            };
            partition_result(&after, topic_id, number, code)
        };
        let topic_result = |(topic_id, rows): (TopicId, Vec<Row>)| TopicResult {
            topic_id,
            partitions: rows.into_iter().map(|row| result(topic_id, row)).collect(),
        };
        Ok(topics.into_iter().map(topic_result).collect())
    }
}

impl ControllerApi {
    /// Proposes a command unless it has no entries, and returns the entries that failed.
    ///
    /// If the proposal itself fails, all of its entries fail. The request as a whole does not, because its ISR changes
    /// have already been committed.
    async fn refused_of(
        &self,
        command: impl Into<Command>,
        rows: usize,
        asked: fn(usize) -> Asked,
    ) -> Vec<(Asked, ProposeError)> {
        if rows == 0 {
            return Vec::new();
        }
        match self.controller.propose(command).await {
            Ok(committed) => committed.refused.into_iter().map(|(place, error)| (asked(place), error.into())).collect(),
            Err(error) => (0..rows).map(|place| (asked(place), error.clone())).collect(),
        }
    }
}

/// Converts one partition of the request into an ISR change.
fn change(image: &Image, topic_id: TopicId, row: &PartitionData, version: i16) -> Result<IsrChange, ErrorCode> {
    let partition = PartitionIndex::from_wire(row.partition_index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let recovery = match row.leader_recovery_state {
        0 => LeaderRecovery::Recovered,
        1 => LeaderRecovery::Recovering,
        _ => return Err(ErrorCode::InvalidRequest),
    };
    // Version 2 has no broker epochs, and later versions may omit them. Both cases mean the current epoch.
    let present = |broker| image.brokers.get(&broker).map(|found| found.epoch);
    let member = |broker: i32, epoch: Option<BrokerEpoch>| {
        let broker = BrokerId::from_wire(broker).ok_or(ErrorCode::InvalidRequest)?;
        let broker_epoch = epoch.or_else(|| present(broker)).ok_or(ErrorCode::IneligibleReplica)?;
        Ok(IsrMember { broker, broker_epoch })
    };
    let isr: Result<Vec<IsrMember>, ErrorCode> = if version >= 3 {
        let members = row.new_isr_with_epochs.iter();
        members.map(|state| member(state.broker_id, BrokerEpoch::from_wire(state.broker_epoch))).collect()
    } else {
        row.new_isr.iter().map(|broker| member(*broker, None)).collect()
    };
    Ok(IsrChange {
        key: PartitionKey { topic_id, partition },
        leader_epoch: LeaderEpoch::from_wire(row.leader_epoch).ok_or(ErrorCode::FencedLeaderEpoch)?,
        partition_epoch: PartitionEpoch::from_wire(row.partition_epoch).ok_or(ErrorCode::InvalidUpdateVersion)?,
        isr: isr?,
        recovery,
    })
}

/// Returns the new leader and the log end offset if the partition requests a leadership transfer.
fn next_leader(row: &PartitionData) -> Option<(BrokerId, Offset)> {
    Some((BrokerId::from_wire(row.hand_over.leader_id)?, Offset::from_wire(row.hand_over.end_offset)?))
}

/// Returns the new acknowledgement mode and the log start offset if the partition requests a switch.
fn switch(row: &PartitionData) -> Option<(WalAck, Offset)> {
    Some((WalAck::from_number(row.ack_switch.wal_ack)?, Offset::from_wire(row.ack_switch.log_start_offset)?))
}

fn partition_result(image: &Image, topic_id: TopicId, number: i32, refused: Option<i16>) -> PartitionResult {
    let partition = PartitionIndex::from_wire(number);
    let record = partition.and_then(|partition| image.partition(&PartitionKey { topic_id, partition }));
    match (refused, record) {
        (None, Some(record)) => PartitionResult {
            partition_index: number,
            error_code: ErrorCode::None.code(),
            leader_id: BrokerId::to_wire(record.leader),
            leader_epoch: record.leader_epoch.get(),
            isr: record.isr.iter().map(|member| member.broker.get()).collect(),
            leader_recovery_state: i8::from(record.recovery == LeaderRecovery::Recovering),
            partition_epoch: record.partition_epoch.get(),
        },
        (refused, _) => PartitionResult {
            partition_index: number,
            error_code: refused.unwrap_or(ErrorCode::UnknownTopicOrPartition.code()),
            ..PartitionResult::default()
        },
    }
}
