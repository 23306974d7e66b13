//! The faulty-server tests for the GCS and Azure clients, whose responses Sakia classifies itself instead of relying on
//! the client library.

use std::time::Duration;

use bytes::Bytes;
use sakia_remote::bucket_settings::{BucketSettings, KeepsDeleted};
use sakia_remote::cost::{StatusClass, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::request::StoreError;
use sakia_remote::url::StorageUrl;
use sakia_store::cloud::CloudConfig;
use sakia_store::{ObjectStore, ThreadedStore, cloud};

use super::{MockServer, assert_lists_past_empty_page, error, pages_with_empty_first, put, response, wait};

const OBJECT_HEADERS: &str = "etag: \"x\"\r\nlast-modified: Fri, 02 Jan 2026 03:04:05 GMT\r\n";

fn open(server: &MockServer, bucket: &str) -> ThreadedStore {
    let config = CloudConfig::new(vec![("AZURE_STORAGE_ACCOUNT_KEY".to_owned(), "c2VjcmV0".to_owned())]);
    let url = StorageUrl::parse(&format!("{bucket}/p?endpoint=http://{}", server.address));
    match url.expect("valid") {
        StorageUrl::Gs(url) => cloud::open_gs(&url, &config),
        StorageUrl::Az(url) => cloud::open_az(&url, &config),
        other => panic!("{other:?}"),
    }
    .expect("threads should start")
}

/// Returns the result of a GET of `2..6` for one canned response, and checks that both clients agree.
fn get(canned: &str) -> Result<Bytes, StoreError> {
    let [google, azure] = ["gs://bucket", "az://account/container"].map(|bucket| {
        let server = MockServer::new(vec![canned.to_owned()]);
        let store = open(&server, bucket);
        let result = wait(store.get(&ObjectKey::new("p/a"), 2..6));
        assert_eq!(store.metrics().counts().attempts(Verb::Get), 1, "one call is one attempt");
        assert_eq!(server.requests().len(), 1, "the client library must not retry");
        result
    });
    assert_eq!(google, azure, "{canned}");
    google
}

#[test]
fn only_requested_range_is_accepted() {
    let part = |range: &str, body: &str| {
        get(&response("206 P", &format!("{OBJECT_HEADERS}content-range: bytes {range}\r\n"), body))
    };
    assert_eq!(part("2-5/10", "2345"), Ok(Bytes::from_static(b"2345")));
    assert!(matches!(part("3-6/10", "3456"), Err(StoreError::InvalidResponse { .. })));
    assert!(matches!(part("2-5/10", "23"), Err(StoreError::InvalidResponse { .. })));
    assert_eq!(part("2-3/4", "23"), Err(StoreError::OutOfRange { requested: 6, length: Some(4) }));
    let torn = format!("HTTP/1.1 206 P\r\n{OBJECT_HEADERS}content-range: bytes 2-5/10\r\ncontent-length: 4\r\n\r\n23");
    assert!(matches!(get(&torn), Err(StoreError::InvalidResponse { .. })));
    let beyond = get(&error("416 R", "content-range: bytes */3\r\n", "InvalidRange"));
    assert_eq!(beyond, Err(StoreError::OutOfRange { requested: 6, length: Some(3) }));
}

#[test]
fn errors_are_classified_and_include_remedy() {
    let get_error = |status: &str, code: &str| get(&error(status, "", code)).expect_err("not a success");
    assert_eq!(get_error("404 N", "NoSuchKey"), StoreError::NotFound);
    for (status, code, expected, part) in [
        ("404 N", "ContainerNotFound", "Rejected", "create the bucket"),
        ("403 F", "AuthenticationFailed", "Rejected", "AZURE_STORAGE_ACCOUNT_KEY"),
        ("503 S", "ServerBusy", "Transient", "503 ServerBusy"),
        ("500 I", "OperationTimedOut", "Unknown", "500"),
    ] {
        let error = get_error(status, code);
        assert!(format!("{error:?}").starts_with(expected) && error.to_string().contains(part), "{code}: {error}");
    }
    assert!(matches!(get(""), Err(StoreError::Unknown { .. })), "no response");
}

#[test]
fn provider_specific_precondition_failures_map_to_exists() {
    for (bucket, canned, condition) in [
        ("gs://bucket", error("412 P", "", "PreconditionFailed"), "x-goog-if-generation-match: 0"),
        ("az://account/container", error("409 C", "", "BlobAlreadyExists"), "if-none-match: *"),
    ] {
        let server = MockServer::new(vec![canned]);
        let store = open(&server, bucket);
        assert_eq!(wait(store.put(put())), Err(StoreError::AlreadyExists));
        assert_eq!(store.metrics().counts().of(Verb::Put, StatusClass::ClientError), 1);
        let request = server.requests().remove(0);
        assert!(request.contains(condition) && request.contains("content-length: 3"), "{request}");
    }
}

#[test]
fn empty_page_does_not_end_gcs_listing() {
    let server = MockServer::new(pages_with_empty_first());
    assert_lists_past_empty_page(&server, &open(&server, "gs://bucket"));
}

fn gcs_settings(status: &str, body: &str) -> Result<BucketSettings, StoreError> {
    let server = MockServer::new(vec![response(status, "", body)]);
    let store = open(&server, "gs://bucket");
    let settings = wait(store.settings());
    assert!(server.requests()[0].starts_with("get /storage/v1/b/bucket?"), "{:?}", server.requests());
    assert_eq!(store.metrics().counts().attempts(Verb::Get), 1);
    settings
}

#[test]
fn gcs_soft_delete_and_versioning_are_read_or_assumed() {
    let week = KeepsDeleted::SoftDelete(Duration::from_hours(7 * 24));
    for (status, body, expected) in [
        ("200 OK", r#"{"softDeletePolicy": {"retentionDurationSeconds": "604800"}}"#, Some(week)),
        ("200 OK", r#"{"softDeletePolicy": {"retentionDurationSeconds": "0"}}"#, None),
        ("200 OK", r#"{"versioning": {"enabled": false}}"#, None),
        ("200 OK", r#"{"versioning": {"enabled": true}}"#, Some(KeepsDeleted::Versioning)),
        ("200 OK", "{}", None),
        ("403 F", "", Some(KeepsDeleted::AssumedSoftDelete)),
        ("404 N", "", None),
    ] {
        assert_eq!(gcs_settings(status, body).expect("a valid response").keeps_deleted, expected, "{status} {body}");
    }
    assert!(gcs_settings("503 S", "").is_err() && gcs_settings("200 OK", "{").is_err());
}

#[test]
fn gcs_lifecycle_rule_counts_only_if_it_deletes_live_objects_of_the_prefix() {
    for (action, condition, expected) in [
        ("Delete", r#""age": 1"#, true),
        ("Delete", r#""age": 1, "matchesPrefix": ["logs/", "p/owners/"]"#, true),
        ("Delete", r#""age": 1, "matchesPrefix": ["photos/"]"#, false),
        ("Delete", r#""age": 1, "isLive": false"#, false),
        ("AbortIncompleteMultipartUpload", r#""age": 1"#, false),
    ] {
        let rule = format!(r#"{{"action": {{"type": "{action}"}}, "condition": {{{condition}}}}}"#);
        let settings = gcs_settings("200 OK", &format!(r#"{{"lifecycle": {{"rule": [{rule}]}}}}"#));
        assert_eq!(settings.expect("a valid response").has_expiry_rule, expected, "{rule}");
    }
}

#[test]
fn gcs_lifecycle_rule_counts_only_for_storage_classes_that_objects_can_have() {
    let transition = |prefix: &str| {
        let action = r#"{"type": "SetStorageClass", "storageClass": "COLDLINE"}"#;
        format!(r#", {{"action": {action}, "condition": {{"age": 30, "matchesPrefix": ["{prefix}"]}}}}"#)
    };
    for (default_class, deleted_class, other_rule, expected) in [
        ("STANDARD", "STANDARD", String::new(), true),
        ("REGIONAL", "STANDARD", String::new(), true),
        ("STANDARD", "COLDLINE", String::new(), false),
        ("COLDLINE", "COLDLINE", String::new(), true),
        ("STANDARD", "COLDLINE", transition("p/"), true),
        ("STANDARD", "COLDLINE", transition("photos/"), false),
    ] {
        let condition = format!(r#"{{"age": 90, "matchesStorageClass": ["ARCHIVE", "{deleted_class}"]}}"#);
        let rules = format!(r#"[{{"action": {{"type": "Delete"}}, "condition": {condition}}}{other_rule}]"#);
        let body = format!(r#"{{"storageClass": "{default_class}", "lifecycle": {{"rule": {rules}}}}}"#);
        assert_eq!(gcs_settings("200 OK", &body).expect("a valid response").has_expiry_rule, expected, "{body}");
    }
}
