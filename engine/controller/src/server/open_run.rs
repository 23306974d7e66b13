//! Handles the requests of brokers that lead `remote.wal.ack=object` partitions.
//!
//! A leader opens a WAL epoch before it appends (R14), and a broker raises the floor of its WAL stream before it
//! deletes old objects. Both commands are validated in log order, when they are applied.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionIndex, PartitionKey};
use sakia_protocol::messages::open_run;
use sakia_protocol::messages::open_run::{OpenRunRequest, OpenRunResponse};
use sakia_protocol::messages::stream_floor::{StreamFloorRequest, StreamFloorResponse};
use tracing::debug;

use super::ControllerApi;
use crate::command::{NewRun, OpenRun, StreamFloor};

impl ControllerApi {
    pub(super) async fn open_run(&self, body: OpenRunRequest) -> OpenRunResponse {
        match self.opened(body).await {
            Ok(run_error_codes) => OpenRunResponse { error_code: ErrorCode::None.code(), run_error_codes },
            Err(error_code) => OpenRunResponse { error_code, run_error_codes: Vec::new() },
        }
    }

    pub(super) async fn stream_floor(&self, body: StreamFloorRequest) -> StreamFloorResponse {
        let error_code = self.floor_set(&body).await.err().unwrap_or(ErrorCode::None.code());
        StreamFloorResponse { error_code }
    }

    async fn floor_set(&self, body: &StreamFloorRequest) -> Result<(), i16> {
        let ids = (BrokerId::from_wire(body.broker_id), BrokerEpoch::from_wire(body.broker_epoch));
        let (Some(broker), Some(broker_epoch)) = ids else { return Err(ErrorCode::StaleBrokerEpoch.code()) };
        let floor = u64::try_from(body.floor).map_err(|_| ErrorCode::InvalidRequest.code())?;
        self.activation().await.map_err(|error| error.code())?;
        let command = StreamFloor { broker, broker_epoch, floor };
        self.controller.propose(command).await.map(drop).map_err(|error| error.code())
    }

    async fn opened(&self, body: OpenRunRequest) -> Result<Vec<i16>, i16> {
        let ids = (BrokerId::from_wire(body.broker_id), BrokerEpoch::from_wire(body.broker_epoch));
        let (Some(broker), Some(broker_epoch)) = ids else { return Err(ErrorCode::StaleBrokerEpoch.code()) };
        let runs: Option<Vec<NewRun>> = body.runs.iter().map(run).collect();
        let bucket = u8::try_from(body.bucket).ok();
        let (runs, bucket) = runs.zip(bucket).ok_or(ErrorCode::InvalidRequest.code())?;
        self.activation().await.map_err(|error| error.code())?;
        let mut codes = vec![ErrorCode::None.code(); runs.len()];
        let command = OpenRun { broker, broker_epoch, incarnation: body.incarnation_id, bucket, runs };
        let committed = self.controller.propose(command).await.map_err(|error| error.code())?;
        for (place, error) in committed.refused {
            debug!(%broker, place, "rejected WAL epoch: {error}");
            codes[place] = error.code();
        }
        Ok(codes)
    }
}

/// Converts one entry of the request. Returns `None` if any number in it is negative.
fn run(row: &open_run::NewRun) -> Option<NewRun> {
    Some(NewRun {
        key: PartitionKey { topic_id: row.topic_id, partition: PartitionIndex::from_wire(row.partition_index)? },
        leader_epoch: LeaderEpoch::from_wire(row.leader_epoch)?,
        first_object: u64::try_from(row.first_object).ok()?,
        start: Offset::from_wire(row.start_offset)?,
        log_start: Offset::from_wire(row.log_start_offset)?,
        elsewhere: Offset::from_wire(row.tiered_offset)?,
    })
}
