//! Limits the rate at which a client creates and deletes partitions (KIP-599).
//!
//! A topic is accepted, whatever its size, unless the client's token bucket is in debt. Request versions that predate
//! `THROTTLING_QUOTA_EXCEEDED` are never rejected. They only get a throttle time, for which the forwarding broker mutes
//! the client's connection.

use std::cell::Cell;

use sakia_io::now;
use sakia_metadata::client_quota::QuotaKind;
use sakia_network::connection::Request;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_security::quota::Quota;

use super::{ApiError, ControllerApi, command_error};
use crate::Command;

/// The `controller_mutation_rate` quota of one request.
pub(super) struct MutationQuota {
    quota: Option<Quota>,
    /// Whether the request's version allows its topics to be rejected.
    is_strict: bool,
    is_throttled: Cell<bool>,
}

impl MutationQuota {
    fn charge(&self, partitions: usize) -> Result<(), ApiError> {
        let Some(quota) = &self.quota else { return Ok(()) };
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

    /// Returns the `throttle_time_ms` of the response.
    pub(super) fn into_throttle_time_ms(self) -> i32 {
        let Some(quota) = self.quota.filter(|_| self.is_throttled.get()) else { return 0 };
        let time = quota.limiter().throttle_time(now().as_duration());
        quota.count_throttle(time);
        i32::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
    }
}

impl ControllerApi {
    /// Returns the quota of a CreateTopics, CreatePartitions or DeleteTopics request.
    pub(super) fn mutation_quota(&self, request: &Request) -> MutationQuota {
        let strict_from = match request.api_key {
            ApiKey::CreateTopics => 6,
            ApiKey::DeleteTopics => 5,
            _ => 3,
        };
        let (image, client_id) = (self.controller.image(), request.client_id.as_deref().unwrap_or_default());
        let (kind, at) = (QuotaKind::ControllerMutations, now().as_duration());
        let quota = self.mutation_quotas.client_quota(&image.client_quotas, kind, &request.principal, client_id, at);
        MutationQuota { quota, is_strict: request.api_version >= strict_from, is_throttled: Cell::new(false) }
    }

    /// Like [`Self::propose`], but charges a valid command's `partitions` to the quota first.
    pub(super) async fn propose_mutation(
        &self,
        command: impl Into<Command>,
        partitions: usize,
        quota: &MutationQuota,
    ) -> Result<(), ApiError> {
        let command: Command = command.into();
        if quota.quota.is_some() && partitions > 0 {
            self.check(&command).map_err(|error| command_error(&error))?;
            quota.charge(partitions)?;
        }
        self.propose(command).await
    }
}
