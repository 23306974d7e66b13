//! Handles BrokerHeartbeat, with which a broker renews its session and requests unfencing, fencing or controlled
//! shutdown. A heartbeat also carries the broker's impairments and its claims of object stores.
//!
//! Sessions exist only in the memory of the active controller, which fences a broker when its session expires, or
//! when [`crate::broker_health`] finds that it cannot do its work.

use std::cell::RefCell;
use std::time::Duration;

use sakia_io::now;
use sakia_metadata::Image;
use sakia_metadata::impairment::Impairments;
use sakia_metadata::store_claim::StoreId;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex};
use sakia_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use tracing::{debug, warn};

use super::{ApiError, parse_sender};
use crate::broker_health::{Assessment, BrokerHealth, HealthReport};
use crate::command::{ClaimStore, SetImpairments};
use crate::{Controller, Heartbeat, HeartbeatOutcome, ProposeError, TargetState};

pub(super) async fn handle(
    controller: &Controller,
    broker_health: &RefCell<BrokerHealth>,
    body: &BrokerHeartbeatRequest,
) -> Result<BrokerHeartbeatResponse, ApiError> {
    let (broker, broker_epoch) = parse_sender(body.broker_id, body.broker_epoch)?;
    let applied = MetadataIndex::from_wire(body.current_metadata_offset).unwrap_or(MetadataIndex::ZERO);
    let health = if controller.is_active() {
        assess_health(&mut broker_health.borrow_mut(), &controller.image(), broker, broker_epoch, body)
    } else {
        Assessment::default()
    };
    let target_state = if body.want_shut_down {
        TargetState::Stopped
    } else if body.want_fence || health.must_be_fenced {
        TargetState::Fenced
    } else {
        TargetState::Active
    };
    let heartbeat = Heartbeat { broker, broker_epoch, applied, target_state };
    let HeartbeatOutcome { is_caught_up, is_fenced, should_shut_down } = controller
        .heartbeat(heartbeat)
        .await
        .inspect_err(|error| debug!(%broker, %broker_epoch, "rejected broker heartbeat: {error}"))?;
    if let Err(error) = record_store_state(controller, broker, broker_epoch, body, health).await {
        debug!(%broker, %broker_epoch, %error, "failed to record a broker's stores; its next heartbeat retries");
    }
    Ok(BrokerHeartbeatResponse { is_caught_up, is_fenced, should_shut_down, ..Default::default() })
}

fn assess_health(
    broker_health: &mut BrokerHealth,
    image: &Image,
    broker: BrokerId,
    broker_epoch: BrokerEpoch,
    body: &BrokerHeartbeatRequest,
) -> Assessment {
    let Some(registration) = image.broker_at(broker, broker_epoch) else { return Assessment::default() };
    let report = HealthReport {
        broker,
        stall: u64::try_from(body.stall_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis),
        unreachable_leaders: body.unreachable_leaders.iter().copied().filter_map(BrokerId::from_wire).collect(),
    };
    let health = broker_health.assess(image, registration, &report, now().as_duration());
    if health.must_be_fenced && registration.is_active() {
        warn!(%broker, reason = %health.impairments, "fencing a broker that cannot do its work; see its log");
    }
    health
}

/// Commits the claims and impairments that the metadata does not have yet.
async fn record_store_state(
    controller: &Controller,
    broker: BrokerId,
    broker_epoch: BrokerEpoch,
    body: &BrokerHeartbeatRequest,
    health: Assessment,
) -> Result<(), ProposeError> {
    for claim in &body.store_claims {
        let store = StoreId::from_wire(claim.store);
        if !controller.image().stores.contains_key(&store) {
            controller.propose(ClaimStore { broker, broker_epoch, store, url: claim.url.clone() }).await?;
        }
    }
    let impairments = Impairments::from_wire(body.impairments) | health.impairments;
    if controller.image().impairments_of(broker) != impairments {
        controller.propose(SetImpairments { broker, broker_epoch, impairments }).await?;
    }
    Ok(())
}
