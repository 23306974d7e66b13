//! Handles ApiVersions, which lists the APIs, versions and feature levels that this broker supports.
//!
//! Unlike other requests, it gets a response even if its version is unsupported. This module performs no I/O.

use sakia_metadata::Image;
use sakia_network::connection::{ClientSoftware, Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::header::encode_response;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};

use super::authorization::decode_flat;
use super::{ApiContext, SUPPORTED, respond};

/// The node ID of a request that does not name the broker that it is meant for.
const NO_NODE: i32 = -1;

/// The longest software name and version, together, that a connection keeps. A client with longer ones is unknown.
const SOFTWARE_BYTES_MAX: usize = 256;

pub(super) fn handle(context: &ApiContext, request: &Request) -> Response {
    let (_, min, max) = supported_range(ApiKey::ApiVersions);
    if !(min..=max).contains(&request.api_version) {
        return unsupported_version_response(request);
    }
    match decode_flat::<ApiVersionsRequest>(request) {
        Ok(body) => {
            let node_id = context.config.node_id;
            if let Err(error) = context.replicas.with_image(|image| check_destination(&body, image, node_id)) {
                return respond(request, &build_response(std::iter::empty(), error));
            }
            let format_levels = context.config.quorum.format_levels;
            let features = context.replicas.with_image(|image| image.describe_features(format_levels));
            let response = describe_broker(features, &body, request.api_version);
            record_software(request, body);
            respond(request, &response)
        }
        Err(close) => close,
    }
}

/// Keeps the first software name of the connection. Requests before version 3 have none.
fn record_software(request: &Request, body: ApiVersionsRequest) {
    let software = ClientSoftware { name: body.client_software_name, version: body.client_software_version };
    if (1..=SOFTWARE_BYTES_MAX).contains(&(software.name.len() + software.version.len())) {
        request.client_software.get_or_init(|| software);
    }
}

/// Checks that the client has reached the broker that its metadata lists at this address (KIP-1242).
fn check_destination(body: &ApiVersionsRequest, image: &Image, node_id: BrokerId) -> Result<(), ErrorCode> {
    if body.cluster_id.is_some() != (body.node_id != NO_NODE) {
        return Err(ErrorCode::InvalidRequest);
    }
    let Some(cluster_id) = &body.cluster_id else { return Ok(()) };
    // A broker that has no metadata yet cannot tell that the cluster is another one.
    let is_other_cluster = !image.cluster_id.is_empty() && *cluster_id != image.cluster_id;
    if is_other_cluster || body.node_id != node_id.get() { Err(ErrorCode::RebootstrapRequired) } else { Ok(()) }
}

fn describe_broker(features: ApiVersionsResponse, body: &ApiVersionsRequest, version: i16) -> ApiVersionsResponse {
    if version >= 3 && !(is_valid_label(&body.client_software_name) && is_valid_label(&body.client_software_version)) {
        return build_response(std::iter::empty(), ErrorCode::InvalidRequest);
    }
    let api_keys = build_response(SUPPORTED.iter().copied(), ErrorCode::None).api_keys;
    ApiVersionsResponse { api_keys, ..features }
}

/// Returns whether a client's software name or version consists of letters and digits, with `-` and `.` only between
/// them (KIP-511).
fn is_valid_label(label: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    label.starts_with(is_alphanumeric)
        && label.ends_with(is_alphanumeric)
        && label.chars().all(|c| is_alphanumeric(c) || c == '-' || c == '.')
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

#[cfg(test)]
mod tests {
    use sakia_metadata::feature::FORMAT_LEVELS;

    use super::*;

    fn response(name: &str, version: i16) -> ApiVersionsResponse {
        let client_software_name = name.to_owned();
        let client_software_version = "1.0".to_owned();
        describe_broker(
            Image::default().describe_features(FORMAT_LEVELS),
            &ApiVersionsRequest { client_software_name, client_software_version, ..Default::default() },
            version,
        )
    }

    #[test]
    fn version_3_has_all_finalized_levels_but_no_supported_range_that_starts_at_zero() {
        let old = response("client", 3);
        assert_eq!(old.supported_features.len(), 8);
        // Clients that send version 3 fail on such a range (KAFKA-17011).
        assert!(old.supported_features.iter().all(|feature| feature.min_version > 0));
        assert!(old.finalized_features_epoch >= 0);
        let transactions = old.finalized_features.iter().find(|feature| feature.name == "transaction.version");
        assert_eq!(transactions.map(|feature| feature.max_version_level), Some(2));
    }

    #[test]
    fn invalid_software_name_is_rejected_from_version_3() {
        for name in ["", "a b", "-a", "a.", "a_b", "é"] {
            assert_eq!(response(name, 3).error_code, ErrorCode::InvalidRequest.code(), "{name}");
            assert_eq!(response(name, 2).error_code, 0, "{name}");
        }
        assert_eq!(response("apache-kafka-java.4", 3).error_code, 0);
    }

    #[test]
    fn client_that_expects_another_broker_must_bootstrap_again() {
        let mut image = Image::default();
        image.cluster_id.push_str("ours");
        for (cluster_id, node_id, expected) in [
            (None, NO_NODE, Ok(())),
            (Some("ours"), 1, Ok(())),
            (Some("ours"), 2, Err(ErrorCode::RebootstrapRequired)),
            (Some("other"), 1, Err(ErrorCode::RebootstrapRequired)),
            (Some("ours"), NO_NODE, Err(ErrorCode::InvalidRequest)),
            (None, 1, Err(ErrorCode::InvalidRequest)),
        ] {
            let body = ApiVersionsRequest { cluster_id: cluster_id.map(str::to_owned), node_id, ..Default::default() };
            assert_eq!(check_destination(&body, &image, BrokerId::new(1)), expected, "{body:?}");
        }
    }
}
