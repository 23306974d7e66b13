//! Handles BrokerHeartbeat, with which a broker renews its session and requests unfencing, fencing or controlled
//! shutdown. A heartbeat also carries the broker's impairments and its claims of object stores.
//!
//! Sessions exist only in the memory of the active controller, which fences a broker when its session expires, or
//! when [`crate::broker_health`] finds that it cannot do its work.

use std::time::Duration;

use sakia_io::now;
use sakia_metadata::impairment::Impairments;
use sakia_metadata::store_claim::StoreId;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex};
use sakia_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use tracing::{debug, warn};

use super::ControllerApi;
use crate::broker_health::{Assessment, HealthReport};
use crate::command::{ClaimStore, SetImpairments};
use crate::{Heartbeat, ProposeError, TargetState};

impl ControllerApi {
    pub(super) async fn heartbeat(&self, body: BrokerHeartbeatRequest) -> BrokerHeartbeatResponse {
        let error = |error_code| BrokerHeartbeatResponse { error_code, ..BrokerHeartbeatResponse::default() };
        let ids = (BrokerId::from_wire(body.broker_id), BrokerEpoch::from_wire(body.broker_epoch));
        let (Some(broker), Some(broker_epoch)) = ids else { return error(ErrorCode::StaleBrokerEpoch.code()) };
        let applied = MetadataIndex::from_wire(body.current_metadata_offset).unwrap_or(MetadataIndex::ZERO);
        let health = self.assess_health(broker, broker_epoch, &body);
        let heartbeat = Heartbeat { broker, broker_epoch, applied, target_state: target_state(&body, health) };
        let result = self.controller.heartbeat(heartbeat).await;
        if result.is_ok()
            && let Err(error) = self.record_store_state(broker, broker_epoch, body, health).await
        {
            debug!(%broker, %broker_epoch, %error, "failed to record a broker's stores; its next heartbeat retries");
        }
        match result {
            Ok(outcome) => BrokerHeartbeatResponse {
                throttle_time_ms: 0,
                error_code: ErrorCode::None.code(),
                is_caught_up: outcome.is_caught_up,
                is_fenced: outcome.is_fenced,
                should_shut_down: outcome.should_shut_down,
            },
            Err(rejection) => {
                debug!(%broker, %broker_epoch, "rejected broker heartbeat: {rejection}");
                error(rejection.code())
            }
        }
    }

    fn assess_health(&self, broker: BrokerId, broker_epoch: BrokerEpoch, body: &BrokerHeartbeatRequest) -> Assessment {
        let image = self.controller.image();
        let Some(registration) = image.broker_at(broker, broker_epoch).filter(|_| self.controller.is_active()) else {
            return Assessment::default();
        };
        let report = HealthReport {
            broker,
            stall: u64::try_from(body.stall_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis),
            unreachable_leaders: body.unreachable_leaders.iter().copied().filter_map(BrokerId::from_wire).collect(),
        };
        let health = self.broker_health.borrow_mut().assess(&image, registration, &report, now().as_duration());
        if health.must_be_fenced && registration.is_active() {
            warn!(%broker, reason = %health.impairments, "fencing a broker that cannot do its work; see its log");
        }
        health
    }

    /// Commits the claims and impairments that the metadata does not have yet.
    async fn record_store_state(
        &self,
        broker: BrokerId,
        broker_epoch: BrokerEpoch,
        body: BrokerHeartbeatRequest,
        health: Assessment,
    ) -> Result<(), ProposeError> {
        for claim in body.store_claims {
            let store = StoreId::from_wire(claim.store);
            if !self.controller.image().stores.contains_key(&store) {
                self.controller.propose(ClaimStore { broker, broker_epoch, store, url: claim.url }).await?;
            }
        }
        let impairments = Impairments::from_wire(body.impairments) | health.impairments;
        if self.controller.image().impairments_of(broker) != impairments {
            self.controller.propose(SetImpairments { broker, broker_epoch, impairments }).await?;
        }
        Ok(())
    }
}

fn target_state(body: &BrokerHeartbeatRequest, health: Assessment) -> TargetState {
    match (body.want_shut_down, body.want_fence || health.must_be_fenced) {
        (true, _) => TargetState::Stopped,
        (false, true) => TargetState::Fenced,
        (false, false) => TargetState::Active,
    }
}
