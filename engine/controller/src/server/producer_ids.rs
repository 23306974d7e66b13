//! Handles AllocateProducerIds, which gives a broker a block of producer IDs.

use sakia_metadata::Event;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId};
use sakia_protocol::messages::allocate_producer_ids::{AllocateProducerIdsRequest, AllocateProducerIdsResponse};

use super::ControllerApi;
use crate::ProposeError;
use crate::command::AllocateProducerIds;

impl ControllerApi {
    pub(super) async fn allocate_producer_ids(&self, body: AllocateProducerIdsRequest) -> AllocateProducerIdsResponse {
        match self.try_allocate_producer_ids(&body).await {
            Ok((first, count)) => AllocateProducerIdsResponse {
                producer_id_start: first,
                producer_id_len: count,
                ..AllocateProducerIdsResponse::default()
            },
            Err(error_code) => AllocateProducerIdsResponse { error_code, ..AllocateProducerIdsResponse::default() },
        }
    }

    async fn try_allocate_producer_ids(&self, body: &AllocateProducerIdsRequest) -> Result<(i64, i32), i16> {
        let ids = (BrokerId::from_wire(body.broker_id), BrokerEpoch::from_wire(body.broker_epoch));
        let (Some(broker), Some(broker_epoch)) = ids else { return Err(ErrorCode::StaleBrokerEpoch.code()) };
        let code = |error: ProposeError| error.code();
        self.wait_until_active().await.map_err(code)?;
        let committed = self.controller.propose(AllocateProducerIds { broker, broker_epoch }).await.map_err(code)?;
        let Some(Event::ProducerIdsAllocated(block)) = committed.events.first() else {
            unreachable!("AllocateProducerIds always emits ProducerIdsAllocated");
        };
        Ok((block.first, i32::try_from(block.count).expect("the block size fits in i32")))
    }
}
