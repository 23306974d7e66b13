//! Limits the rate at which a client creates and deletes partitions (KIP-599).
//!
//! A topic is accepted, whatever its size, unless the client's token bucket is in debt. Request versions that predate
//! `THROTTLING_QUOTA_EXCEEDED` are never rejected. They only get a throttle time, for which the forwarding broker mutes
//! the client's connection.

use std::cell::Cell;

use sakia_io::now;
use sakia_metadata::Image;
use sakia_metadata::client_quota::QuotaKind;
use sakia_network::connection::Request;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_security::quota::{Quota, QuotaManager};

use super::ApiError;

/// The `controller_mutation_rate` quota of one request.
pub(super) struct MutationQuota {
    quota: Option<Quota>,
    /// Whether the request's version allows its topics to be rejected.
    is_strict: bool,
    is_throttled: Cell<bool>,
}

impl MutationQuota {
    /// Returns the quota of a CreateTopics, CreatePartitions or DeleteTopics request.
    pub(super) fn new(quotas: &QuotaManager, image: &Image, request: &Request) -> Self {
        let strict_from = match request.api_key {
            ApiKey::CreateTopics => 6,
            ApiKey::DeleteTopics => 5,
            _ => 3,
        };
        let client_id = request.client_id.as_deref().unwrap_or_default();
        let kind = QuotaKind::ControllerMutations;
        let quota = quotas.client_quota(&image.client_quotas, kind, &request.principal, client_id, now().as_duration());
        Self { quota, is_strict: request.api_version >= strict_from, is_throttled: Cell::new(false) }
    }

    /// Charges the partitions of a valid change to the quota.
    pub(super) fn charge(&self, partitions: usize) -> Result<(), ApiError> {
        let Some(quota) = self.quota.as_ref().filter(|_| partitions > 0) else { return Ok(()) };
        let at = now().as_duration();
        if self.is_strict && !quota.limiter().throttle_time(at).is_zero() {
            self.is_throttled.set(true);
            let message = "The client has exceeded its controller_mutation_rate quota. Retry after the throttle time.";
            return Err(ApiError::with_message(ErrorCode::ThrottlingQuotaExceeded, message));
        }
        if !quota.record(partitions, at).is_zero() && !self.is_strict {
            self.is_throttled.set(true);
        }
        Ok(())
    }

    pub(super) fn into_throttle_time_ms(self) -> i32 {
        if !self.is_throttled.get() {
            return 0;
        }
        let Some(quota) = self.quota else { return 0 };
        let time = quota.limiter().throttle_time(now().as_duration());
        quota.count_throttle(time);
        i32::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
    }
}
