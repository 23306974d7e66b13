//! Loads and stores the state of a share-partition at its share coordinator.

use sakia_config::OffsetReset;
use sakia_coordinator::share::leader::{LoadId, LoadedState};
use sakia_coordinator::share::{ShareSnapshot, ShareState, StateOperation};
use sakia_io::wall_clock_ms;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::Offset;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};

use super::group::LedGroup;
use super::reads::query_offset;
use crate::partition::messages::{OffsetQuery, OffsetRequester, RemoteLookupParams};

/// Reads the state, which fences earlier leaders. A first start offset is stored before anything is delivered.
pub(super) async fn load(group: &LedGroup, id: LoadId) -> Result<LoadedState, ErrorCode> {
    loop {
        let read = StateOperation::Read { leader_epoch: id.leader_epoch };
        let report = group.manager.state.call(&group.id, id.partition, read).await?;
        let ShareSnapshot { state_epoch, state, .. } = report.ok_or(ErrorCode::InvalidRequest)?.snapshot;
        if let Some(start_offset) = state.start_offset {
            return Ok(LoadedState { state_epoch, start_offset, state });
        }
        // The state is read again, because the write of an earlier load may have arrived first.
        store(group, id, state_epoch, ShareState::starting_at(Some(first_offset(group, id).await?))).await?;
    }
}

pub(super) async fn store(group: &LedGroup, id: LoadId, state_epoch: i32, state: ShareState) -> Result<(), ErrorCode> {
    let write = StateOperation::Write { state_epoch, leader_epoch: id.leader_epoch, state };
    group.manager.state.call(&group.id, id.partition, write).await.map(drop)
}

/// Applies `share.auto.offset.reset`.
async fn first_offset(group: &LedGroup, id: LoadId) -> Result<Offset, ErrorCode> {
    let replicas = &group.manager.replicas;
    let query = |timestamp| {
        let timeout = replicas.current_config().tiered_storage.list_offsets_timeout;
        let requester = OffsetRequester::Consumer(Isolation::ReadUncommitted);
        let remote = RemoteLookupParams { timeout, client: None };
        query_offset(replicas, id, OffsetQuery::ByTimestamp { timestamp, requester, remote })
    };
    // The end is looked up first, so that no record which arrives during a search by time is skipped.
    let end = query(LATEST).await?;
    let found = match group.config().offset_reset {
        OffsetReset::Latest => None,
        OffsetReset::Earliest => query(EARLIEST).await?,
        OffsetReset::ByDuration(age) => {
            let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
            query(wall_clock_ms().saturating_sub(age_ms).max(0)).await?
        }
    };
    found.or(end).ok_or(ErrorCode::NotLeaderOrFollower)
}
