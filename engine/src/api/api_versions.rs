//! Handles ApiVersions, which lists the APIs and versions that this broker supports.
//!
//! Unlike other requests, it gets a response even if its version is unsupported. This module performs no I/O.

use sakia_network::connection::{Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::header::encode_response;
use sakia_protocol::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};

use super::{SUPPORTED, decode, respond};

pub(super) fn handle(request: &Request) -> Response {
    let (_, min, max) = supported_range(ApiKey::ApiVersions);
    if !(min..=max).contains(&request.api_version) {
        return unsupported_version_response(request);
    }
    match decode::<ApiVersionsRequest>(request) {
        Ok(_) => respond(request, &build_response(SUPPORTED.iter().copied(), ErrorCode::None)),
        Err(close) => close,
    }
}

fn supported_range(key: ApiKey) -> (ApiKey, i16, i16) {
    *SUPPORTED.iter().find(|api| api.0 == key).expect("ApiVersions is in SUPPORTED")
}

/// Responds to an unsupported version with a version 0 body, `UNSUPPORTED_VERSION` and the supported range of
/// ApiVersions, so that the client can retry with a lower version.
fn unsupported_version_response(request: &Request) -> Response {
    let body = build_response(std::iter::once(supported_range(ApiKey::ApiVersions)), ErrorCode::UnsupportedVersion);
    match encode_response(ApiKey::ApiVersions, 0, request.correlation_id, &body) {
        Ok(frame) => Response::Frame(vec![frame]),
        Err(error) => Response::Close(format!("failed to encode the ApiVersions response: {error}")),
    }
}

fn build_response(apis: impl Iterator<Item = (ApiKey, i16, i16)>, error: ErrorCode) -> ApiVersionsResponse {
    ApiVersionsResponse {
        error_code: error.code(),
        api_keys: apis
            .map(|(key, min, max)| ApiVersion { api_key: key.key(), min_version: min, max_version: max })
            .collect(),
        ..ApiVersionsResponse::default()
    }
}
