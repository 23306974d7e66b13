//! Handles AllocateProducerIds, which gives a broker a block of producer IDs.

use sakia_metadata::Event;
use sakia_protocol::messages::allocate_producer_ids::{AllocateProducerIdsRequest, AllocateProducerIdsResponse};

use super::{ApiError, parse_sender};
use crate::Controller;
use crate::command::AllocateProducerIds;

pub(super) async fn allocate(
    controller: &Controller,
    body: &AllocateProducerIdsRequest,
) -> Result<AllocateProducerIdsResponse, ApiError> {
    let (broker, broker_epoch) = parse_sender(body.broker_id, body.broker_epoch)?;
    controller.ensure_active().await?;
    let committed = controller.propose(AllocateProducerIds { broker, broker_epoch }).await?;
    let Some(Event::ProducerIdsAllocated(block)) = committed.events.first() else {
        unreachable!("AllocateProducerIds always emits ProducerIdsAllocated");
    };
    let producer_id_len = i32::try_from(block.count).expect("the block size fits in i32");
    Ok(AllocateProducerIdsResponse { producer_id_start: block.first, producer_id_len, ..Default::default() })
}
