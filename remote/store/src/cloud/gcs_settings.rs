//! Reads the settings of a Google Cloud Storage bucket with `buckets.get` of the JSON API, which `object_store` lacks.

use std::time::Duration;

use hyper::header::AUTHORIZATION;
use hyper::{Request, StatusCode};
use object_store::client::{HttpClient, HttpRequestBody};
use object_store::gcp::GcpCredentialProvider;
use sakia_remote::bucket_settings::{BucketSettings, KeepsDeleted};
use sakia_remote::cost::{StatusClass, StoreMetrics, Verb};
use sakia_remote::key::normalize_prefix;
use sakia_remote::request::StoreError;
use sakia_remote::url::GsUrl;
use serde_json::Value;

use crate::classify::error_chain;

/// The parts of the bucket resource that [`settings_of`] reads.
const FIELDS: &str = "versioning,softDeletePolicy,lifecycle,storageClass";

pub(super) struct GcsSettingsReader {
    pub(super) url: GsUrl,
    pub(super) http: HttpClient,
    pub(super) credentials: GcpCredentialProvider,
}

impl GcsSettingsReader {
    pub(super) async fn read(&self, metrics: &StoreMetrics) -> Result<BucketSettings, StoreError> {
        let credential = self.credentials.get_credential().await.map_err(|error| failed(&error))?;
        let GsUrl { bucket, prefix, .. } = &self.url;
        let uri = format!("{}/storage/v1/b/{bucket}?fields={FIELDS}", self.url.service());
        let request = Request::get(uri).header(AUTHORIZATION, format!("Bearer {}", credential.bearer));
        let request = request.body(HttpRequestBody::empty()).map_err(|error| failed(&error))?;
        let response = self.http.execute(request).await;
        let status = response.as_ref().map(|response| response.status().as_u16());
        metrics.record_attempt(Verb::Get, status.map_or(StatusClass::NoResponse, StatusClass::of));
        let response = response.map_err(|error| failed(&error))?;
        match response.status() {
            StatusCode::OK => {
                let body = response.into_body().bytes().await.map_err(|error| failed(&error))?;
                let resource = serde_json::from_slice(&body).map_err(|error| failed(&error))?;
                Ok(settings_of(&resource, &normalize_prefix(prefix)))
            }
            // The roles for objects do not include `storage.buckets.get`.
            StatusCode::FORBIDDEN => {
                Ok(BucketSettings { keeps_deleted: Some(KeepsDeleted::AssumedSoftDelete), has_expiry_rule: false })
            }
            // An emulator or a gateway may have only the XML API.
            StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED => {
                Ok(BucketSettings::default())
            }
            status => Err(StoreError::Transient { reason: format!("buckets.get returned {status}") }),
        }
    }
}

fn failed(error: &dyn std::error::Error) -> StoreError {
    StoreError::Transient { reason: format!("buckets.get failed: {}", error_chain(error)) }
}

/// Returns the settings in a bucket resource that apply to the keys below `prefix`.
fn settings_of(resource: &Value, prefix: &str) -> BucketSettings {
    let keeps_deleted = if resource["versioning"]["enabled"] == true {
        Some(KeepsDeleted::Versioning)
    } else {
        // The API encodes 64-bit integers as strings.
        let seconds = resource["softDeletePolicy"]["retentionDurationSeconds"].as_str();
        let seconds = seconds.and_then(|seconds| seconds.parse().ok()).filter(|seconds| *seconds > 0);
        seconds.map(|seconds| KeepsDeleted::SoftDelete(Duration::from_secs(seconds)))
    };
    BucketSettings { keeps_deleted, has_expiry_rule: has_expiry_rule(resource, prefix) }
}

/// Returns whether a lifecycle rule deletes live objects below `prefix` because of their age.
fn has_expiry_rule(resource: &Value, prefix: &str) -> bool {
    let rules_that = |action: &'static str| {
        let rules = resource["lifecycle"]["rule"].as_array().into_iter().flatten();
        rules.filter(move |rule| rule["action"]["type"] == action && may_match_objects(rule, prefix))
    };
    // An object starts in the bucket's default class, and a rule may move it to another.
    let mut classes = vec![storage_class(&resource["storageClass"])];
    classes.extend(rules_that("SetStorageClass").map(|rule| storage_class(&rule["action"]["storageClass"])));
    rules_that("Delete").any(|rule| {
        let matched = rule["condition"]["matchesStorageClass"].as_array();
        let covers_class = matched.is_none_or(|all| all.iter().any(|class| classes.contains(&storage_class(class))));
        rule["condition"]["age"].is_number() && covers_class
    })
}

/// Returns the name of a storage class. The legacy classes count as `STANDARD`, which is also the default.
fn storage_class(name: &Value) -> &str {
    match name.as_str() {
        None | Some("MULTI_REGIONAL" | "REGIONAL" | "DURABLE_REDUCED_AVAILABILITY") => "STANDARD",
        Some(name) => name,
    }
}

/// Returns whether a lifecycle rule can match live objects below `prefix`, whatever their age and storage class.
fn may_match_objects(rule: &Value, prefix: &str) -> bool {
    let condition = &rule["condition"];
    // Brokers write only live objects, with no suffix and no custom time.
    let conditions_of_other_objects = [
        "numNewerVersions",
        "daysSinceNoncurrentTime",
        "noncurrentTimeBefore",
        "matchesSuffix",
        "daysSinceCustomTime",
        "customTimeBefore",
    ];
    let is_for_other_objects =
        condition["isLive"] == false || conditions_of_other_objects.into_iter().any(|name| !condition[name].is_null());
    let overlaps = |other: &str| prefix.starts_with(other) || other.starts_with(prefix);
    let covers_prefix =
        condition["matchesPrefix"].as_array().is_none_or(|all| all.iter().filter_map(Value::as_str).any(overlaps));
    covers_prefix && !is_for_other_objects
}
