//! Handles the requests of brokers that lead `remote.wal.ack=object` partitions.
//!
//! A leader opens a WAL epoch before it appends (R14), and a broker raises the floor of its WAL stream before it
//! deletes old objects. Both commands are validated in log order, when they are applied.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::open_wal_epoch;
use sakia_protocol::messages::open_wal_epoch::{OpenWalEpochRequest, OpenWalEpochResponse};
use sakia_protocol::messages::stream_floor::{StreamFloorRequest, StreamFloorResponse};
use tracing::debug;

use super::ControllerApi;
use crate::command::{NewWalEpoch, OpenWalEpoch, SetStreamFloor};

impl ControllerApi {
    pub(super) async fn open_wal_epochs(&self, body: OpenWalEpochRequest) -> OpenWalEpochResponse {
        match self.try_open_wal_epochs(body).await {
            Ok(wal_epoch_error_codes) => {
                OpenWalEpochResponse { error_code: ErrorCode::None.code(), wal_epoch_error_codes }
            }
            Err(error_code) => OpenWalEpochResponse { error_code, wal_epoch_error_codes: Vec::new() },
        }
    }

    pub(super) async fn set_stream_floor(&self, body: StreamFloorRequest) -> StreamFloorResponse {
        let error_code = self.try_set_stream_floor(&body).await.err().unwrap_or(ErrorCode::None.code());
        StreamFloorResponse { error_code }
    }

    async fn try_set_stream_floor(&self, body: &StreamFloorRequest) -> Result<(), i16> {
        let ids = (BrokerId::from_wire(body.broker_id), BrokerEpoch::from_wire(body.broker_epoch));
        let (Some(broker), Some(broker_epoch)) = ids else { return Err(ErrorCode::StaleBrokerEpoch.code()) };
        let floor = u64::try_from(body.floor).map_err(|_| ErrorCode::InvalidRequest.code())?;
        self.wait_until_active().await.map_err(|error| error.code())?;
        let command = SetStreamFloor { broker, broker_epoch, floor };
        self.controller.propose(command).await.map(drop).map_err(|error| error.code())
    }

    async fn try_open_wal_epochs(&self, body: OpenWalEpochRequest) -> Result<Vec<i16>, i16> {
        let ids = (BrokerId::from_wire(body.broker_id), BrokerEpoch::from_wire(body.broker_epoch));
        let (Some(broker), Some(broker_epoch)) = ids else { return Err(ErrorCode::StaleBrokerEpoch.code()) };
        let wal_epochs: Option<Vec<NewWalEpoch>> = body.wal_epochs.iter().map(parse_wal_epoch).collect();
        let bucket = u8::try_from(body.bucket).ok();
        let (wal_epochs, bucket) = wal_epochs.zip(bucket).ok_or(ErrorCode::InvalidRequest.code())?;
        self.wait_until_active().await.map_err(|error| error.code())?;
        let mut codes = vec![ErrorCode::None.code(); wal_epochs.len()];
        let command = OpenWalEpoch { broker, broker_epoch, incarnation: body.incarnation_id, bucket, wal_epochs };
        let committed = self.controller.propose(command).await.map_err(|error| error.code())?;
        for (index, error) in committed.rejected {
            debug!(%broker, index, "rejected WAL epoch: {error}");
            codes[index] = error.code();
        }
        Ok(codes)
    }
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
