//! Handles the requests of brokers that lead `remote.wal.ack=object` partitions.
//!
//! A leader opens a WAL epoch before it appends (R14), and a broker raises the floor of its WAL stream before it
//! deletes old objects. Both commands are validated in log order, when they are applied.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::open_wal_epoch;
use sakia_protocol::messages::open_wal_epoch::{OpenWalEpochRequest, OpenWalEpochResponse};
use sakia_protocol::messages::stream_floor::{StreamFloorRequest, StreamFloorResponse};
use tracing::debug;

use super::{ApiError, parse_sender};
use crate::Controller;
use crate::command::{NewWalEpoch, OpenWalEpoch, SetStreamFloor};

pub(super) async fn open_wal_epoch(
    controller: &Controller,
    body: &OpenWalEpochRequest,
) -> Result<OpenWalEpochResponse, ApiError> {
    let (broker, stream_epoch) = parse_sender(body.broker_id, body.stream_epoch)?;
    let wal_epochs: Option<Vec<NewWalEpoch>> = body.wal_epochs.iter().map(parse_wal_epoch).collect();
    let wal_epochs = wal_epochs.ok_or(ErrorCode::InvalidRequest)?;
    let bucket = u8::try_from(body.bucket).map_err(|_| ErrorCode::InvalidRequest)?;
    controller.ensure_active().await?;
    let mut wal_epoch_error_codes = vec![ErrorCode::None.code(); wal_epochs.len()];
    let command = OpenWalEpoch { broker, stream_epoch, incarnation: body.incarnation_id, bucket, wal_epochs };
    for (index, error) in controller.propose(command).await?.rejected {
        debug!(%broker, index, "rejected WAL epoch: {error}");
        wal_epoch_error_codes[index] = error.code().code();
    }
    Ok(OpenWalEpochResponse { error_code: ErrorCode::None.code(), wal_epoch_error_codes })
}

pub(super) async fn set_stream_floor(
    controller: &Controller,
    body: &StreamFloorRequest,
) -> Result<StreamFloorResponse, ApiError> {
    let (broker, broker_epoch) = parse_sender(body.broker_id, body.broker_epoch)?;
    let stream_epoch = BrokerEpoch::from_wire(body.stream_epoch).ok_or(ErrorCode::InvalidRequest)?;
    let floor = u64::try_from(body.floor).map_err(|_| ErrorCode::InvalidRequest)?;
    controller.ensure_active().await?;
    controller.propose(SetStreamFloor { broker, broker_epoch, stream_epoch, floor }).await?;
    Ok(StreamFloorResponse::default())
}

/// Converts one entry of the request. Returns `None` if any number in it is negative.
fn parse_wal_epoch(entry: &open_wal_epoch::NewWalEpoch) -> Option<NewWalEpoch> {
    Some(NewWalEpoch {
        key: TopicIdPartition {
            topic_id: entry.topic_id,
            partition: PartitionIndex::from_wire(entry.partition_index)?,
        },
        leader_epoch: LeaderEpoch::from_wire(entry.leader_epoch)?,
        first_object: u64::try_from(entry.first_sequence).ok()?,
        start: Offset::from_wire(entry.start_offset)?,
        log_start: Offset::from_wire(entry.log_start_offset)?,
        tiered_end_offset: Offset::from_wire(entry.tiered_offset)?,
    })
}
