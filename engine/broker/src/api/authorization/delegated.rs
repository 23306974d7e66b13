//! The APIs for which this step checks nothing.
//!
//! `api::forward` adds the requests that are forwarded with the client's principal, and authorizes them with the
//! controller's rules.

use sakia_protocol::codec::Decode;
use sakia_protocol::messages;

/// A request whose permissions are checked elsewhere, or that needs none.
pub(in crate::api) trait Delegated: Decode {}

// As in Kafka, every client may send this request.
impl Delegated for messages::api_versions::ApiVersionsRequest {}

// Brokers share the handler of this request with controllers, including the check of each resource. The same holds for
// the part of AlterConfigs and IncrementalAlterConfigs that a broker does not forward.
impl Delegated for messages::describe_configs::DescribeConfigsRequest {}
