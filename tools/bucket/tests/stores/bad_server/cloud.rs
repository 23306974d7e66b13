//! The faulty-server tests for the GCS and Azure clients, whose responses Sakia classifies itself instead of relying on
//! the client library.

use bytes::Bytes;
use sakia_remote::cost::{StatusClass, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::request::StoreError;
use sakia_remote::url::StorageUrl;
use sakia_store::cloud::CloudSettings;
use sakia_store::{ObjectStore, ThreadedStore, cloud};

use super::{StandIn, answer, error, finds_what_follows_deleted_names, pages_of_deleted_names, put, wait};

const FACTS: &str = "etag: \"x\"\r\nlast-modified: Fri, 02 Jan 2026 03:04:05 GMT\r\n";

fn open(stand_in: &StandIn, bucket: &str) -> ThreadedStore {
    let settings = CloudSettings::new(vec![("AZURE_STORAGE_ACCOUNT_KEY".to_owned(), "c2VjcmV0".to_owned())]);
    let url = StorageUrl::parse(&format!("{bucket}/p?endpoint=http://{}", stand_in.address));
    match url.expect("valid") {
        StorageUrl::Gs(url) => cloud::open_gs(&url, &settings),
        StorageUrl::Az(url) => cloud::open_az(&url, &settings),
        other => panic!("{other}"),
    }
    .expect("threads start")
}

/// Returns the result of a GET of `2..6` for one canned response, and checks that both clients agree.
fn get(canned: &str) -> Result<Bytes, StoreError> {
    let [google, azure] = ["gs://bucket", "az://account/container"].map(|bucket| {
        let stand_in = StandIn::new(vec![canned.to_owned()]);
        let store = open(&stand_in, bucket);
        let result = wait(store.get(&ObjectKey::new("p/a"), 2..6));
        assert_eq!(store.counters().counts().attempts(Verb::Get), 1, "one call is one attempt");
        assert_eq!(stand_in.asked().len(), 1, "the client library must not retry");
        result
    });
    assert_eq!(google, azure, "{canned}");
    google
}

#[test]
fn only_requested_range_is_accepted() {
    let part =
        |range: &str, body: &str| get(&answer("206 P", &format!("{FACTS}content-range: bytes {range}\r\n"), body));
    assert_eq!(part("2-5/10", "2345"), Ok(Bytes::from_static(b"2345")));
    assert!(matches!(part("3-6/10", "3456"), Err(StoreError::BadReply { .. })));
    assert!(matches!(part("2-5/10", "23"), Err(StoreError::BadReply { .. })));
    assert_eq!(part("2-3/4", "23"), Err(StoreError::OutOfRange { asked: 6, length: Some(4) }));
    let torn = format!("HTTP/1.1 206 P\r\n{FACTS}content-range: bytes 2-5/10\r\ncontent-length: 4\r\n\r\n23");
    assert!(matches!(get(&torn), Err(StoreError::BadReply { .. })));
    let beyond = get(&error("416 R", "content-range: bytes */3\r\n", "InvalidRange"));
    assert_eq!(beyond, Err(StoreError::OutOfRange { asked: 6, length: Some(3) }));
}

#[test]
fn errors_are_classified_and_include_remedy() {
    let told = |status: &str, code: &str| get(&error(status, "", code)).expect_err("not a success");
    assert_eq!(told("404 N", "NoSuchKey"), StoreError::Missing);
    for (status, code, expected, part) in [
        ("404 N", "ContainerNotFound", "Refused", "create the bucket"),
        ("403 F", "AuthenticationFailed", "Refused", "AZURE_STORAGE_ACCOUNT_KEY"),
        ("503 S", "ServerBusy", "Retry", "503 ServerBusy"),
        ("500 I", "OperationTimedOut", "Unknown", "500"),
    ] {
        let error = told(status, code);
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
        let stand_in = StandIn::new(vec![canned]);
        let store = open(&stand_in, bucket);
        assert_eq!(wait(store.put(put())), Err(StoreError::Exists));
        assert_eq!(store.counters().counts().of(Verb::Put, StatusClass::ClientError), 1);
        let asked = stand_in.asked().remove(0);
        assert!(asked.contains(condition) && asked.contains("content-length: 3"), "{asked}");
    }
}

#[test]
fn empty_page_does_not_end_gcs_listing() {
    let stand_in = StandIn::new(pages_of_deleted_names());
    finds_what_follows_deleted_names(&stand_in, &open(&stand_in, "gs://bucket"));
}
