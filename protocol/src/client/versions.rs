//! Negotiates API versions.

use crate::api::ApiKey;
use crate::api::error::ErrorCode;
use crate::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};

/// Returns the last version of an API that identifies topics by name instead of by id.
fn last_version_with_topic_names(api: ApiKey) -> i16 {
    match api {
        ApiKey::Produce | ApiKey::Fetch => 12,
        ApiKey::OffsetCommit | ApiKey::OffsetFetch => 9,
        ApiKey::TxnOffsetCommit => 5,
        _ => i16::MAX,
    }
}

/// The API versions that one broker supports.
#[derive(Clone, Debug, Default)]
pub struct ApiVersions {
    supported: Vec<ApiVersion>,
}

impl ApiVersions {
    /// The version in which to send [`Self::request`]. Every broker supports it.
    pub const REQUEST_VERSION: i16 = 0;

    /// Returns the first request of a connection.
    pub fn request() -> ApiVersionsRequest {
        ApiVersionsRequest::default()
    }

    /// Reads the response to [`Self::request`].
    ///
    /// # Errors
    /// Returns the error code of the response.
    pub fn from_response(response: ApiVersionsResponse) -> Result<Self, ErrorCode> {
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => Ok(Self { supported: response.api_keys }),
            error => Err(error),
        }
    }

    /// Returns the highest version of an API that both sides support.
    pub fn highest(&self, api: ApiKey) -> Option<i16> {
        self.highest_up_to(api, i16::MAX)
    }

    /// Returns the highest common version of an API that identifies topics by name.
    pub fn highest_with_topic_names(&self, api: ApiKey) -> Option<i16> {
        self.highest_up_to(api, last_version_with_topic_names(api))
    }

    fn highest_up_to(&self, api: ApiKey, limit: i16) -> Option<i16> {
        let theirs = self.supported.iter().find(|theirs| theirs.api_key == api.key())?;
        let ours = api.versions();
        let lowest = theirs.min_version.max(*ours.start());
        let highest = theirs.max_version.min(*ours.end()).min(limit);
        (lowest <= highest).then_some(highest)
    }

    pub fn is_empty(&self) -> bool {
        self.supported.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fetch_versions(min_version: i16, max_version: i16) -> ApiVersions {
        ApiVersions { supported: vec![ApiVersion { api_key: ApiKey::Fetch.key(), min_version, max_version }] }
    }

    #[test]
    fn highest_common_version_is_chosen() {
        assert_eq!(fetch_versions(0, 11).highest(ApiKey::Fetch), Some(11));
        assert_eq!(fetch_versions(0, 99).highest(ApiKey::Fetch), Some(*ApiKey::Fetch.versions().end()));
        assert_eq!(fetch_versions(98, 99).highest(ApiKey::Fetch), None);
        assert_eq!(fetch_versions(0, 11).highest(ApiKey::Produce), None);
    }

    #[test]
    fn versions_with_topic_ids_can_be_excluded() {
        let by_name = |min, max| fetch_versions(min, max).highest_with_topic_names(ApiKey::Fetch);
        assert_eq!([by_name(0, 11), by_name(4, 17), by_name(13, 17)], [Some(11), Some(12), None]);
    }
}
