//! Tests the broker's S3 client against the embedded bucket over real sockets.
//!
//! Each test starts its own server with a free port and its own data directory. The client's futures do not need a
//! shard, so a small Tokio runtime drives them.

use std::future::Future;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sakia_bucket::{BucketConfig, RunningBucket, start};
use sakia_remote::cost::{StatusClass, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::DELETE_KEYS_MAX;
use sakia_remote::request::{CreateOnly, Put, StoreError};
use sakia_remote::url::StorageUrl;
use sakia_store::s3::{S3Config, S3Credentials};
use sakia_store::{ObjectStore, ThreadedStore, s3};
use serde_json::{Value, json};
use usize_cast::FromUsize;

static NEXT_DIR: AtomicU32 = AtomicU32::new(0);

/// The name of an S3 Express directory bucket.
const EXPRESS: &str = "sakia--use1-az1--x-s3";

struct Server {
    dir: PathBuf,
    bucket: Option<RunningBucket>,
}

impl Server {
    fn new() -> Self {
        let number = NEXT_DIR.fetch_add(1, Ordering::Relaxed);
        let dir = std::env::temp_dir().join(format!("sakia-s3-store-{}-{number}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let mut server = Self { dir, bucket: None };
        server.restart();
        server
    }

    fn restart(&mut self) {
        self.start(Duration::from_mins(5), ([127, 0, 0, 1], 0).into());
    }

    /// Starts or restarts the server with the given S3 Express session lifetime.
    fn start(&mut self, session_duration: Duration, listen: SocketAddr) {
        self.bucket = None;
        let mut config = BucketConfig::new(self.dir.clone());
        config.buckets.push(EXPRESS.to_owned());
        config.listen = listen;
        config.session_duration = session_duration;
        self.bucket = Some(start(config).expect("a free port and a writable directory"));
    }

    fn address(&self) -> String {
        self.bucket.as_ref().expect("running").address().to_string()
    }

    fn config(&self) -> S3Config {
        let url = format!("s3://sakia-wal/p?endpoint=http://{}&region=us-east-1", self.address());
        let credentials = S3Credentials {
            access_key: "sakia".to_owned(),
            secret_key: "sakia-secret".to_owned(),
            session_token: None,
        };
        let StorageUrl::S3(url) = StorageUrl::parse(&url).expect("valid") else { panic!("{url}") };
        let mut config = S3Config::new(url, credentials);
        config.attempt_timeout = Duration::from_secs(2);
        config
    }

    fn store(&self) -> ThreadedStore {
        s3::open(&self.config()).expect("threads should start")
    }

    /// Returns the client configuration for the directory bucket.
    fn express(&self) -> S3Config {
        let mut config = self.config();
        config.url.bucket = EXPRESS.to_owned();
        config
    }

    /// Returns the number of sessions that clients have created.
    fn sessions(&self) -> u64 {
        self.ledger()["other"]["2xx"].as_u64().unwrap_or(0)
    }

    fn control(&self, request: &str) -> Value {
        let mut stream = TcpStream::connect(self.address()).expect("listening");
        stream.write_all(request.as_bytes()).expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("response is readable");
        let (_, body) = response.split_once("\r\n\r\n").expect("a body");
        serde_json::from_str(body).expect("json")
    }

    fn ledger(&self) -> Value {
        self.control("GET /_ledger HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
    }

    fn fault(&self, mode: &str) {
        let body = json!({ "mode": mode }).to_string();
        let head = format!("POST /_fault HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}", body.len());
        assert_eq!(self.control(&format!("{head}\r\n\r\n{body}"))["mode"], mode);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.bucket = None;
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime should start").block_on(future)
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new(name)
}

fn put(name: &str, parts: &[Bytes], create_only: CreateOnly) -> Put {
    Put { key: key(name), parts: parts.to_vec(), create_only }
}

fn parts() -> Vec<Bytes> {
    (0..5u8).map(|number| Bytes::from(vec![number; 100_000 + usize::from(number)])).collect()
}

#[test]
fn multi_buffer_put_supports_ranged_gets() {
    let server = Server::new();
    let store = server.store();
    let (parts, whole) = (parts(), Bytes::from(parts().concat()));
    wait(async {
        store.put(put("p/a", &parts, CreateOnly::Yes)).await.expect("created");
        let length = u64::from_usize(whole.len());
        assert_eq!(store.get(&key("p/a"), 0..length).await.expect("read"), whole);
        assert_eq!(store.get(&key("p/a"), 99_990..200_020).await.expect("read"), whole.slice(99_990..200_020));
        let beyond = Err(StoreError::OutOfRange { requested: length + 1, length: Some(length) });
        assert_eq!(store.get(&key("p/a"), 10..length + 1).await, beyond, "a clamped range");
        let behind = Err(StoreError::OutOfRange { requested: length + 9, length: Some(length) });
        assert_eq!(store.get(&key("p/a"), length + 5..length + 9).await, behind, "an unsatisfiable range");
        assert_eq!(store.get(&key("p/none"), 0..1).await, Err(StoreError::NotFound));
        assert_eq!(store.put(put("p/a", &parts, CreateOnly::Yes)).await, Err(StoreError::AlreadyExists));
        store.put(put("p/a", &parts[..1], CreateOnly::No)).await.expect("replaced");
        assert_eq!(store.get(&key("p/a"), 0..100_000).await.expect("read"), parts[0]);
    });
}

#[test]
fn keys_with_reserved_characters_are_signed_and_stored_unchanged() {
    let server = Server::new();
    for store in [server.store(), s3::open(&server.express()).expect("threads should start")] {
        let name = "p/a b+c%2F?d#é~*&=";
        wait(store.put(put(name, &parts(), CreateOnly::Yes))).expect("created");
        assert_eq!(wait(store.get(&key(name), 0..100_000)), Ok(parts()[0].clone()));
        assert_eq!(wait(store.list("p/", None)).expect("listed").objects[0].key, key(name));
    }
}

#[test]
fn put_supports_checksum_and_signed_payload() {
    let server = Server::new();
    let mut config = server.config();
    config.url.sends_checksum = true;
    config.url.signs_payload = true;
    let store = s3::open(&config).expect("threads should start");
    assert_eq!(wait(store.put(put("checked", &parts(), CreateOnly::Yes))), Ok(()));
    let whole = parts().concat();
    let length = u64::from_usize(whole.len());
    assert_eq!(wait(store.get(&key("checked"), 0..length)), Ok(Bytes::from(whole)));
}

#[test]
fn objects_survive_a_restart_of_the_server() {
    let mut server = Server::new();
    let store = server.store();
    wait(store.put(put("p/a/b", &parts(), CreateOnly::Yes))).expect("created");
    server.restart();
    let store = server.store();
    wait(async {
        assert_eq!(store.get(&key("p/a/b"), 0..100_000).await.expect("read"), parts()[0]);
        assert_eq!(store.put(put("p/a/b", &parts(), CreateOnly::Yes)).await, Err(StoreError::AlreadyExists));
    });
}

#[test]
fn server_ledger_matches_client_metrics() {
    let server = Server::new();
    let store = server.store();
    wait(async {
        for number in 0..7 {
            let name = format!("p/{}", number % 5);
            // Two of these PUTs fail because the key already exists.
            let _ = store.put(put(&name, &parts(), CreateOnly::Yes)).await;
            store.get(&key(&name), 0..1000).await.expect("read");
        }
        assert_eq!(store.get(&key("p/none"), 0..1).await, Err(StoreError::NotFound));
        store.list("p/", None).await.expect("listed");
        store.delete(vec![key("p/1"), key("p/2")]).await.expect("deleted");
        server.fault("error503");
        assert!(matches!(store.get(&key("p/3"), 0..1).await, Err(StoreError::Transient { .. })));
        server.fault("none");
    });
    let counts = store.metrics().counts();
    let ledger = server.ledger();
    for verb in Verb::ALL {
        for class in StatusClass::ALL {
            let billed = ledger[verb.name()][class.name()].as_u64().unwrap_or(0);
            assert_eq!(billed, counts.of(verb, class), "{verb:?} {class:?} {ledger}");
        }
    }
    assert_eq!(counts.of(Verb::Put, StatusClass::ClientError), 2);
    assert_eq!(ledger["bytes_out"], json!(7000));
    assert_eq!(counts.received_bytes, 7000);
    assert_eq!(ledger["bytes_in"], json!(5 * 500_010), "bytes of rejected PUTs are not counted");
    assert_eq!(counts.sent_bytes, 7 * 500_010);
}

#[test]
fn request_to_hung_server_times_out_and_client_recovers() {
    let server = Server::new();
    let store = server.store();
    wait(async {
        store.put(put("p/a", &parts(), CreateOnly::Yes)).await.expect("created");
        server.fault("hang");
        let started = Instant::now();
        let hung = store.put(put("p/b", &parts(), CreateOnly::Yes)).await;
        assert!(matches!(hung, Err(StoreError::Unknown { .. })), "{hung:?}");
        assert!(started.elapsed() < Duration::from_secs(4));
        let hung = store.get(&key("p/a"), 0..5).await;
        assert!(matches!(hung, Err(StoreError::Unknown { .. })), "{hung:?}");
        for verb in [Verb::Put, Verb::Get] {
            assert_eq!(store.metrics().counts().of(verb, StatusClass::NoResponse), 1, "{verb:?}");
        }
        server.fault("none");
        assert_eq!(store.get(&key("p/a"), 0..5).await.expect("read"), Bytes::from_static(&[0; 5]));
        // The timed-out PUT may or may not have been applied.
        let again = store.put(put("p/b", &parts(), CreateOnly::Yes)).await;
        assert!(matches!(again, Ok(()) | Err(StoreError::AlreadyExists)), "{again:?}");
    });
}

#[test]
fn put_with_lost_response_is_applied() {
    let server = Server::new();
    let store = server.store();
    wait(async {
        server.fault("lose-put-reply");
        let lost = store.put(put("p/a", &parts(), CreateOnly::Yes)).await;
        assert!(matches!(lost, Err(StoreError::Unknown { .. })), "{lost:?}");
        server.fault("none");
        assert_eq!(store.put(put("p/a", &parts(), CreateOnly::Yes)).await, Err(StoreError::AlreadyExists));
    });
}

#[test]
fn corruption_fault_flips_one_bit_in_every_third_get() {
    let server = Server::new();
    let store = server.store();
    wait(async {
        store.put(put("p/a", &parts(), CreateOnly::Yes)).await.expect("created");
        let right = store.get(&key("p/a"), 0..1000).await.expect("read");
        server.fault("corrupt-get");
        let mut places = std::collections::BTreeSet::new();
        for read in 1..=30 {
            let bytes = store.get(&key("p/a"), 0..1000).await.expect("read");
            let flipped: Vec<(usize, u32)> = right
                .iter()
                .zip(&bytes)
                .map(|(one, other)| (one ^ other).count_ones())
                .enumerate()
                .filter(|(_, bits)| *bits > 0)
                .collect();
            assert_eq!(bytes.len(), right.len());
            if read % 3 == 0 {
                assert!(matches!(flipped[..], [(_, 1)]), "read {read}: {flipped:?}");
                places.insert(flipped[0].0);
            } else {
                assert_eq!(flipped, [], "read {read}");
            }
        }
        assert_eq!(places.len(), 10, "ten different places: {places:?}");
        server.fault("none");
        for _ in 0..3 {
            assert_eq!(store.get(&key("p/a"), 0..1000).await.expect("read"), right);
        }
    });
}

#[test]
fn wrong_secret_or_bucket_is_rejected_not_missing() {
    let server = Server::new();
    let mut config = server.config();
    config.credentials.as_mut().expect("credentials should be set").secret_key = "wrong".to_owned();
    let store = s3::open(&config).expect("threads should start");
    let result = wait(store.get(&key("p/a"), 0..1));
    assert!(
        matches!(&result, Err(StoreError::Rejected { reason: why }) if why.contains("SignatureDoesNotMatch")),
        "{result:?}"
    );
    let mut config = server.config();
    config.url.bucket = "another-bucket".to_owned();
    let store = s3::open(&config).expect("threads should start");
    let result = wait(store.get(&key("p/a"), 0..1));
    assert!(matches!(&result, Err(StoreError::Rejected { reason: why }) if why.contains("NoSuchBucket")), "{result:?}");
}

#[test]
fn unreachable_server_yields_unknown_outcome() {
    let mut server = Server::new();
    let store = server.store();
    wait(store.put(put("p/a", &parts(), CreateOnly::Yes))).expect("created");
    server.bucket = None;
    let gone = wait(store.get(&key("p/a"), 0..1));
    assert!(matches!(gone, Err(StoreError::Unknown { .. })), "{gone:?}");
    assert_eq!(store.metrics().counts().of(Verb::Get, StatusClass::NoResponse), 1);
}

#[test]
fn put_and_get_take_at_least_configured_latency() {
    let server = Server::new();
    let store = server.store();
    wait(async {
        store.put(put("p/a", &parts(), CreateOnly::Yes)).await.expect("warm");
        let started = Instant::now();
        store.put(put("p/b", &parts(), CreateOnly::Yes)).await.expect("created");
        assert!(started.elapsed() >= Duration::from_millis(5));
        let started = Instant::now();
        store.get(&key("p/b"), 0..10).await.expect("read");
        assert!(started.elapsed() >= Duration::from_millis(4));
    });
}

#[test]
fn express_session_is_reused_and_renewed_before_expiry() {
    let mut server = Server::new();
    // Clients renew a session a minute before it expires. They know the store's time to a second.
    server.start(Duration::from_secs(63), ([127, 0, 0, 1], 0).into());
    let store = s3::open(&server.express()).expect("threads should start");
    wait(async {
        store.put(put("p/a", &parts(), CreateOnly::Yes)).await.expect("created");
        store.get(&key("p/a"), 0..5).await.expect("read");
        assert_eq!(server.sessions(), 1);
        let began = Instant::now();
        while server.sessions() == 1 {
            store.get(&key("p/a"), 0..5).await.expect("read");
            assert!(began.elapsed() < Duration::from_secs(10), "the session is not renewed");
        }
    });
    let counts = store.metrics().counts();
    let ledger = server.ledger();
    assert_eq!(ledger["get"]["2xx"].as_u64(), Some(counts.of(Verb::Get, StatusClass::Success)), "{ledger}");
    assert_eq!(ledger["get"]["4xx"], Value::Null, "no request may use an expired session");
}

/// After a rejected batch, the client would delete each key on its own and still succeed.
#[test]
fn express_accepts_every_request_at_the_first_attempt_with_one_session() {
    let server = Server::new();
    let store = s3::open(&server.express()).expect("threads should start");
    wait(async {
        store.put(put("p/a", &parts(), CreateOnly::Yes)).await.expect("created");
        store.list("p/a", Some(&key("p/0"))).await.expect("listed");
        store.delete((0..DELETE_KEYS_MAX).map(|number| key(&format!("p/{number}"))).collect()).await.expect("deleted");
    });
    let counts = store.metrics().counts();
    assert_eq!([Verb::Put, Verb::List, Verb::Delete].map(|verb| counts.attempts(verb)), [1; 3]);
    assert_eq!(server.sessions(), 1);
}

#[test]
fn express_session_survives_server_restart() {
    let mut server = Server::new();
    let store = s3::open(&server.express()).expect("threads should start");
    wait(store.put(put("p/a", &parts(), CreateOnly::Yes))).expect("created");
    let address = server.bucket.as_ref().expect("running").address();
    server.start(Duration::from_mins(5), address);
    wait(async {
        // The first attempt may fail on the stale connection.
        let _ = store.get(&key("p/a"), 0..5).await;
        store.get(&key("p/a"), 0..5).await.expect("read");
    });
    assert_eq!(server.sessions(), 0, "the client must not create a new session");
}

#[test]
fn wrong_secret_fails_session_creation_and_sends_no_put() {
    let server = Server::new();
    let mut config = server.express();
    config.credentials.as_mut().expect("credentials should be set").secret_key = "wrong".to_owned();
    let store = s3::open(&config).expect("threads should start");
    let result = wait(store.put(put("p/a", &parts(), CreateOnly::Yes)));
    let has_details = |why: &str| why.contains("SignatureDoesNotMatch") && why.contains("AWS_SECRET_ACCESS_KEY");
    assert!(matches!(&result, Err(StoreError::Rejected { reason: why }) if has_details(why)), "{result:?}");
    assert_eq!(store.metrics().counts().attempts(Verb::Put), 0);
    assert_eq!(server.ledger()["put"], json!({}));
}
