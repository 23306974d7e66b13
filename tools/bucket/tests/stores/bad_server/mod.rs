//! Tests the S3 client against a server that misbehaves in ways that real stores and proxies have.
//!
//! The mock server reads one request per connection, records it and writes a canned response. In `identities`, it also
//! acts as the credential provider, and in `environment` as a proxy.

mod cloud;
mod environment;
mod identities;

use std::future::Future;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sakia_remote::bucket_settings::{BucketSettings, KeepsDeleted};
use sakia_remote::cost::{StatusClass, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::request::{CreateOnly, More, Put, StoreError};
use sakia_remote::url::StorageUrl;
use sakia_store::s3::{S3Config, S3Credentials};
use sakia_store::{ObjectStore, ThreadedStore, s3};

const BODY: &str = "0123456789";
const EXPRESS_BUCKET: &str = "bucket--use1-az1--x-s3";

struct MockServer {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl MockServer {
    /// Starts a server that sends the nth response to the nth request and then closes the connection. The last response
    /// repeats.
    fn new(responses: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let received = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&received);
        std::thread::spawn(move || {
            for (number, stream) in listener.incoming().enumerate() {
                let Ok(mut stream) = stream else { return };
                let Some(request) = read_request(&mut stream) else { continue };
                seen.lock().expect("not poisoned").push(request);
                let canned = responses.get(number).or(responses.last()).expect("at least one response is configured");
                let _ = stream.write_all(canned.as_bytes());
            }
        });
        Self { address, requests: received }
    }

    fn store(&self) -> ThreadedStore {
        open("bucket", self.address)
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("not poisoned").clone()
    }
}

fn open(bucket: &str, address: SocketAddr) -> ThreadedStore {
    let url = format!("s3://{bucket}/p?endpoint=http://{address}&region=us-east-1");
    let credentials = S3Credentials { access_key: "a".to_owned(), secret_key: "b".to_owned(), session_token: None };
    let StorageUrl::S3(url) = StorageUrl::parse(&url).expect("valid") else { panic!("{url}") };
    let mut config = S3Config::new(url, credentials);
    config.attempt_timeout = Duration::from_secs(1);
    s3::open(&config).expect("threads should start")
}

fn read_request(stream: &mut impl Read) -> Option<String> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    let mut length = 0;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).ok()? == 0 {
            return None;
        }
        if line == "\r\n" {
            break;
        }
        let line = line.to_ascii_lowercase();
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().ok()?;
        }
        head.push_str(&line);
    }
    reader.read_exact(&mut vec![0; length]).ok()?;
    Some(head)
}

fn response(status: &str, headers: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\n{headers}content-length: {}\r\n\r\n{body}", body.len())
}

fn error(status: &str, headers: &str, code: &str) -> String {
    response(status, headers, &format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>m</Message></Error>"))
}

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime should start").block_on(future)
}

/// Returns the result of a GET of `2..6` for one canned response.
fn get(canned: String) -> Result<Bytes, StoreError> {
    let server = MockServer::new(vec![canned]);
    wait(server.store().get(&ObjectKey::new("p/a"), 2..6))
}

fn put() -> Put {
    Put { key: ObjectKey::new("p/a"), parts: vec![Bytes::from_static(b"abc")], create_only: CreateOnly::Yes }
}

fn is_bad_reply(result: &Result<Bytes, StoreError>) -> bool {
    matches!(result, Err(StoreError::InvalidResponse { .. }))
}

#[test]
fn partial_and_full_responses_both_yield_requested_range() {
    assert_eq!(get(response("206 P", "content-range: bytes 2-5/10\r\n", "2345")), Ok(Bytes::from_static(b"2345")));
    assert_eq!(
        get(response("200 OK", "", BODY)),
        Ok(Bytes::from_static(b"2345")),
        "a full response is sliced to the range"
    );
}

#[test]
fn wrong_range_or_short_body_is_rejected() {
    let shifted = get(response("206 P", "content-range: bytes 3-6/10\r\n", "3456"));
    assert!(is_bad_reply(&shifted), "{shifted:?}");
    let half = get(response("206 P", "content-range: bytes 2-3/10\r\n", "23"));
    assert!(is_bad_reply(&half), "{half:?}");
    let lying = get(response("206 P", "content-range: bytes 2-5/10\r\n", "23"));
    assert!(is_bad_reply(&lying), "{lying:?}");
    let empty = get(response("206 P", "", ""));
    assert!(matches!(empty, Err(StoreError::OutOfRange { .. } | StoreError::InvalidResponse { .. })), "{empty:?}");
}

#[test]
fn truncated_body_is_rejected() {
    let torn = "HTTP/1.1 206 P\r\ncontent-range: bytes 2-5/10\r\ncontent-length: 4\r\n\r\n23".to_owned();
    let result = get(torn);
    assert!(is_bad_reply(&result), "{result:?}");
    let chunked = "HTTP/1.1 206 P\r\ncontent-range: bytes 2-5/10\r\ntransfer-encoding: chunked\r\n\r\n2\r\n23\r\n";
    let result = get(chunked.to_owned());
    assert!(is_bad_reply(&result), "{result:?}");
}

#[test]
fn out_of_range_error_reports_object_length() {
    let result = get(error("416 R", "content-range: bytes */3\r\n", "InvalidRange"));
    assert_eq!(result, Err(StoreError::OutOfRange { requested: 6, length: Some(3) }));
    let result = get(response("206 P", "content-range: bytes 2-3/4\r\n", "23"));
    assert_eq!(result, Err(StoreError::OutOfRange { requested: 6, length: Some(4) }));
}

#[test]
fn put_responses_are_classified() {
    let cases = [
        (error("409 C", "", "ConditionalRequestConflict"), "Conflict"),
        (error("412 P", "", "PreconditionFailed"), "AlreadyExists"),
        (error("400 B", "", "RequestTimeout"), "Transient"),
        (error("400 B", "", "ExpiredToken"), "Transient"),
        (error("403 F", "", "AccessDenied"), "Rejected"),
        (error("503 S", "", "SlowDown"), "Transient"),
        (error("500 I", "", "InternalError"), "Unknown"),
        (error("501 N", "", "NotImplemented"), "Rejected"),
        ("HTTP/1.1 garbage\r\n\r\n".to_owned(), "Unknown"),
        (String::new(), "Unknown"),
        (error("200 OK", "", "InternalError"), "Unknown"),
        (response("200 OK", "", "<Error xmlns=\"s3\"><Code>SlowDown</Code></Error>"), "Transient"),
        ("HTTP/1.1 400 B\r\ncontent-length: 100\r\n\r\n<?xml".to_owned(), "Unknown"),
        ("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n<?xml".to_owned(), "Unknown"),
    ];
    for (canned, expected) in cases {
        let server = MockServer::new(vec![canned.clone()]);
        let result = wait(server.store().put(put())).expect_err("not a success");
        let name = format!("{result:?}");
        assert!(name.starts_with(expected), "{canned:?}: {name}");
    }
}

#[test]
fn latest_put_reveals_versioning_and_expiry_rules() {
    let cases = [
        ("x-amz-version-id: 3HL4kqtJ", Some(KeepsDeleted::Versioning), false),
        ("x-amz-version-id: null", None, false),
        (r#"x-amz-expiration: expiry-date="Sun, 03 Jan 2027 00:00:00 GMT", rule-id="all""#, None, true),
        ("x-amz-expiration: NotImplemented", None, false),
    ];
    let responses = cases.map(|(header, ..)| response("200 OK", &format!("connection: close\r\n{header}\r\n"), ""));
    let server = MockServer::new(responses.to_vec());
    let store = server.store();
    for (header, keeps_deleted, has_expiry_rule) in cases {
        wait(store.put(put())).expect("created");
        assert_eq!(wait(store.settings()), Ok(BucketSettings { keeps_deleted, has_expiry_rule }), "{header}");
    }
    assert_eq!(server.requests().len(), cases.len());
}

#[test]
fn one_call_is_one_attempt() {
    let server = MockServer::new(vec![error("503 S", "connection: close\r\n", "SlowDown")]);
    let store = server.store();
    for _ in 0..5 {
        assert!(matches!(wait(store.put(put())), Err(StoreError::Transient { .. })));
    }
    assert_eq!(server.requests().len(), 5, "the client library must not retry");
    assert_eq!(store.metrics().counts().of(Verb::Put, StatusClass::ServerError), 5);
}

#[test]
fn create_only_put_is_conditional_with_unsigned_payload_and_no_trailer() {
    let server = MockServer::new(vec![response("200 OK", "etag: \"x\"\r\n", "")]);
    wait(server.store().put(put())).expect("created");
    let received = server.requests().remove(0);
    assert!(received.contains("if-none-match: *"), "{received}");
    assert!(received.contains("x-amz-content-sha256: unsigned-payload"), "{received}");
    assert!(received.contains("content-length: 3"), "{received}");
    assert!(!received.contains("aws-chunked") && !received.contains("x-amz-trailer"), "{received}");
}

#[test]
fn rejected_bulk_delete_falls_back_to_single_deletes() {
    let delete = |store: &ThreadedStore| wait(store.delete(["p/a", "p/b"].map(ObjectKey::new).to_vec()));
    let rejection = error("400 B", "connection: close\r\n", "MissingContentMD5");
    let server = MockServer::new(vec![rejection, response("204 N", "connection: close\r\n", "")]);
    let store = server.store();
    for _ in 0..2 {
        delete(&store).expect("both are deleted");
    }
    let received = server.requests();
    let verbs: Vec<_> = received.iter().map(|head| head.split(' ').next().expect("a verb")).collect();
    assert_eq!(verbs, ["post", "delete", "delete", "delete", "delete"], "the fallback must be remembered");
    assert_eq!(store.metrics().counts().attempts(Verb::Delete), 5);
    let server = MockServer::new(vec![error("403 F", "connection: close\r\n", "AccessDenied")]);
    assert!(matches!(delete(&server.store()), Err(StoreError::Rejected { .. })));
    assert_eq!(server.requests().len(), 1, "access denied must not trigger the fallback");
}

#[test]
fn single_delete_is_retried_and_failed_fallback_is_not_remembered() {
    let run_deletes = |responses: Vec<String>, calls: usize| {
        let server = MockServer::new(responses);
        let store = server.store();
        let delete = |_| wait(store.delete(["p/a", "p/b"].map(ObjectKey::new).to_vec())).is_ok();
        let deleted: Vec<bool> = (0..calls).map(delete).collect();
        let received = server.requests();
        let verbs: Vec<&str> = received.iter().map(|head| head.split(' ').next().expect("a verb")).collect();
        (deleted, verbs.join(" "))
    };
    let rejection = error("400 B", "connection: close\r\n", "InvalidRequest");
    let busy = error("503 S", "connection: close\r\n", "SlowDown");
    let gone = response("204 N", "connection: close\r\n", "");
    assert_eq!(
        run_deletes(vec![rejection.clone(), busy, gone], 1),
        (vec![true], "post delete delete delete".to_owned())
    );
    let each_time = "post delete delete post delete delete";
    assert_eq!(run_deletes(vec![rejection], 2), (vec![false, false], each_time.to_owned()));
}

#[test]
fn per_key_errors_in_successful_bulk_delete_are_reported() {
    let delete = |code: &str| {
        let errors = format!("<Error><Key>p/a</Key><Code>{code}</Code><Message>m</Message></Error>");
        let server = MockServer::new(vec![response("200 OK", "", &format!("<DeleteResult>{errors}</DeleteResult>"))]);
        wait(server.store().delete(["p/a", "p/b"].map(ObjectKey::new).to_vec()))
    };
    let denied = delete("AccessDenied");
    assert!(matches!(denied, Err(StoreError::Rejected { .. })), "access denied is not retriable: {denied:?}");
    assert!(matches!(delete("InternalError"), Err(StoreError::Transient { .. })));
    assert_eq!(delete("NoSuchKey"), Ok(()));
}

/// Returns two listing pages: an empty but truncated one, and a final one with one key.
fn pages_with_empty_first() -> Vec<String> {
    let page = |inside: &str| {
        let body = format!("<?xml version=\"1.0\"?><ListBucketResult>{inside}</ListBucketResult>");
        response("200 OK", "connection: close\r\n", &body)
    };
    let metadata = "<LastModified>2026-01-02T03:04:05.000Z</LastModified><ETag>x</ETag><Size>3</Size>";
    vec![
        page("<IsTruncated>true</IsTruncated><NextContinuationToken>behind</NextContinuationToken>"),
        page(&format!("<IsTruncated>false</IsTruncated><Contents><Key>p/b</Key>{metadata}</Contents>")),
    ]
}

fn assert_lists_past_empty_page(server: &MockServer, store: &ThreadedStore) {
    let listing = wait(store.list("p/", Some(&ObjectKey::new("p/a")))).expect("listed");
    let names: Vec<&str> = listing.objects.iter().map(|object| object.key.as_str()).collect();
    assert_eq!((names, listing.more), (vec!["p/b"], More::No));
    let received = server.requests();
    assert!(received.len() == 2 && received[1].contains("continuation-token=behind"), "{received:?}");
}

#[test]
fn empty_page_does_not_end_listing() {
    let server = MockServer::new(pages_with_empty_first());
    assert_lists_past_empty_page(&server, &server.store());
}

#[test]
fn listing_that_is_cut_off_is_not_mistaken_for_a_shorter_one() {
    let cut = "<ListBucketResult><IsTruncated>false</IsTruncated><Contents><Key>p/a</Key></Contents>";
    for canned in [response("200 OK", "", cut), format!("HTTP/1.1 200 OK\r\n\r\n{cut}")] {
        let result = wait(MockServer::new(vec![canned]).store().list("p/", None));
        assert!(matches!(&result, Err(StoreError::Unknown { reason, .. }) if reason.contains("cut off")), "{result:?}");
    }
}

/// Returns a response to `CreateSession`. The session expires at the time `expiry` of 1 January 2035.
fn session(token: &str, expiry: &str) -> String {
    let body = format!(
        "<CreateSessionResult><Credentials><AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey>\
         <SessionToken>{token}</SessionToken><Expiration>2035-01-01T{expiry}Z</Expiration>\
         </Credentials></CreateSessionResult>"
    );
    response("200 OK", "connection: close\r\n", &body)
}

#[test]
fn rejected_session_is_replaced_for_the_next_request() {
    let expired = error("400 B", "connection: close\r\n", "ExpiredToken");
    let created = response("200 OK", "", "");
    let server = MockServer::new(vec![session("first", "10:00:00"), expired, session("second", "10:00:00"), created]);
    let store = open(EXPRESS_BUCKET, server.address);
    assert!(matches!(wait(store.put(put())), Err(StoreError::Transient { .. })));
    wait(store.put(put())).expect("created");
    assert!(server.requests()[3].contains("x-amz-s3session-token: second"));
}

/// By the local clock, the first session is valid for years.
#[test]
fn session_that_a_listing_finds_expired_is_replaced_for_all_requests() {
    let expired = error("400 B", "connection: close\r\n", "ExpiredToken");
    let listed = response("200 OK", "connection: close\r\n", "<ListBucketResult></ListBucketResult>");
    let server = MockServer::new(vec![session("first", "10:00:00"), expired, session("second", "10:05:00"), listed]);
    let store = open(EXPRESS_BUCKET, server.address);
    assert!(matches!(wait(store.list("p/", None)), Err(StoreError::Transient { .. })));
    wait(store.list("p/", None)).expect("listed");
    wait(store.put(put())).expect("created");
    let requests = server.requests();
    assert!(requests[3..].iter().all(|head| head.contains("x-amz-s3session-token: second")), "{requests:?}");
}

#[test]
fn inactive_directory_bucket_is_a_transient_failure() {
    let server = MockServer::new(vec![error("503 S", "connection: close\r\n", "ServiceUnavailable")]);
    let store = open(EXPRESS_BUCKET, server.address);
    assert!(matches!(wait(store.put(put())), Err(StoreError::Transient { .. })));
    assert!(matches!(wait(store.list("p/", None)), Err(StoreError::Transient { .. })));
}

#[test]
fn requests_continue_while_a_session_is_renewed() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let store = open(EXPRESS_BUCKET, listener.local_addr().expect("bound"));
    // By the server's clock, the first session always has 30 s left. The server responds to the renewal only after it
    // has received another PUT, and only PUTs of the second session succeed.
    std::thread::spawn(move || {
        let headers = "connection: close\r\ndate: Mon, 01 Jan 2035 10:00:00 GMT\r\n";
        let mut first_session = Some(session("first", "10:00:30"));
        let mut renewal = None;
        for mut stream in listener.incoming().flatten() {
            let Some(request) = read_request(&mut stream) else { continue };
            let canned = if request.contains("?session") {
                let Some(canned) = first_session.take() else {
                    renewal = Some(stream);
                    continue;
                };
                canned
            } else if request.contains("x-amz-s3session-token: second") {
                response("200 OK", headers, "")
            } else {
                error("503 S", headers, "SlowDown")
            };
            let _ = stream.write_all(canned.as_bytes());
            if let Some(mut renewal) = renewal.take() {
                let _ = renewal.write_all(session("second", "10:05:00").as_bytes());
            }
        }
    });
    let began = Instant::now();
    while let Err(error) = wait(store.put(put())) {
        assert!(began.elapsed() < Duration::from_secs(20), "the session is not renewed: {error}");
    }
}

#[test]
fn clock_skew_is_corrected_after_one_rejection() {
    let skewed = error("403 F", "connection: close\r\ndate: Mon, 01 Jan 2035 10:00:00 GMT\r\n", "RequestTimeTooSkewed");
    let server = MockServer::new(vec![skewed, response("200 OK", "etag: \"x\"\r\n", "")]);
    let store = server.store();
    assert!(matches!(wait(store.put(put())), Err(StoreError::Transient { .. })));
    wait(store.put(put())).expect("signed with the store's time");
    let received = server.requests();
    assert!(received[1].contains("x-amz-date: 20350101t"), "{}", received[1]);
}

#[test]
fn implausible_time_of_the_store_is_ignored() {
    let skewed = error("403 F", "connection: close\r\ndate: Fri, 31 Dec 9999 23:59:59 GMT\r\n", "RequestTimeTooSkewed");
    let server = MockServer::new(vec![skewed]);
    let store = server.store();
    for _ in 0..2 {
        assert!(matches!(wait(store.put(put())), Err(StoreError::Transient { .. })));
    }
    assert!(server.requests()[1].contains("x-amz-date: 2"));
}

#[test]
fn redirect_is_not_followed() {
    let elsewhere = MockServer::new(vec![response("200 OK", "", BODY)]);
    let location = format!("connection: close\r\nlocation: http://{}/bucket/p/a\r\n", elsewhere.address);
    for status in ["301 M", "307 T"] {
        let store = MockServer::new(vec![response(status, &location, "")]).store();
        for result in [wait(store.put(put())), wait(store.get(&ObjectKey::new("p/a"), 2..6)).map(drop)] {
            assert!(
                matches!(&result, Err(StoreError::Rejected { reason }) if reason.contains("`region`")),
                "{result:?}"
            );
        }
    }
    assert!(elsewhere.requests().is_empty());
}

#[test]
fn connection_is_not_reused_after_a_failed_put() {
    for failure in [error("412 P", "", "PreconditionFailed"), error("500 I", "", "InternalError")] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let store = open("bucket", listener.local_addr().expect("bound"));
        // The first connection stays open, but a second request on it would get no response.
        let server = std::thread::spawn(move || {
            [failure, response("200 OK", "", "")].map(|canned| {
                let (mut stream, _) = listener.accept().expect("a connection");
                read_request(&mut stream).expect("a request");
                stream.write_all(canned.as_bytes()).expect("sent");
                stream
            })
        });
        wait(store.put(put())).expect_err("not a success");
        assert_eq!(wait(store.put(put())), Ok(()));
        server.join().expect("the server does not panic");
    }
}

#[test]
fn connections_closed_while_idle_do_not_delay_the_next_request() {
    // The responses imply keep-alive, but the mock server closes the connection anyway.
    let server = MockServer::new(vec![response("200 OK", "etag: \"x\"\r\n", "")]);
    let store = server.store();
    for _ in 0..5 {
        let started = Instant::now();
        // A reset that races with the request is an unknown outcome, which the caller may retry immediately.
        let result = wait(store.put(put()));
        assert!(matches!(result, Ok(()) | Err(StoreError::Unknown { .. })), "{result:?}");
        assert!(started.elapsed() < Duration::from_secs(1));
    }
}
