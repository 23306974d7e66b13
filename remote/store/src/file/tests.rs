use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use sakia_remote::limits::LIST_KEYS_MAX;
use sakia_remote::request::{CreateOnly, More};

use super::volume::Volume;
use super::*;
use crate::ObjectStore;

static NEXT_DIR: AtomicU32 = AtomicU32::new(0);

struct TempDir(PathBuf);

impl TempDir {
    fn new() -> Self {
        let number = NEXT_DIR.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("sakia-file-store-{}-{number}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn volume(&self) -> Volume {
        Volume::open(&self.0).unwrap()
    }

    /// Returns one volume that uses hard links and one that behaves as if they were unsupported.
    fn both(&self) -> [Volume; 2] {
        [self.volume(), self.volume().without_links()]
    }

    /// Returns the relative paths of all files in the directory tree, sorted.
    fn files(&self) -> Vec<String> {
        fn collect(dir: &Path, root: &Path, found: &mut Vec<String>) {
            for entry in fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    collect(&path, root, found);
                } else {
                    found.push(path.strip_prefix(root).unwrap().display().to_string());
                }
            }
        }
        let mut found = Vec::new();
        collect(&self.0, &self.0, &mut found);
        found.sort_unstable();
        found
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new(name)
}

fn put(name: &str, body: &[u8], create_only: CreateOnly) -> Put {
    // Split the body into two parts with an empty part between them.
    let (one, two) = body.split_at(body.len() / 2);
    let parts = [one, &[], two].map(Bytes::copy_from_slice).to_vec();
    Put { key: key(name), parts, create_only }
}

fn names(listing: &Listing) -> Vec<&str> {
    listing.objects.iter().map(|object| object.key.as_str()).collect()
}

#[test]
fn creates_replaces_reads_and_deletes_with_and_without_hard_links() {
    let dir = TempDir::new();
    for (number, volume) in dir.both().into_iter().enumerate() {
        let name = format!("p/wal/{number}");
        volume.put(&put(&name, b"abcdef", CreateOnly::Yes)).unwrap();
        assert_eq!(volume.put(&put(&name, b"other", CreateOnly::Yes)), Err(StoreError::AlreadyExists));
        assert_eq!(volume.get(&key(&name), 2..5).unwrap(), "cde");
        volume.put(&put(&name, b"longer than before", CreateOnly::No)).unwrap();
        assert_eq!(volume.get(&key(&name), 0..18).unwrap(), "longer than before");
        let beyond = Err(StoreError::OutOfRange { requested: 19, length: Some(18) });
        assert_eq!(volume.get(&key(&name), 17..19), beyond);
        volume.delete(&[key(&name), key("p/never/was")]).unwrap();
        assert_eq!(volume.get(&key(&name), 0..1), Err(StoreError::NotFound));
        volume.put(&put(&name, b"again", CreateOnly::Yes)).unwrap();
        volume.delete(&[key(&name)]).unwrap();
    }
    assert_eq!(dir.files(), Vec::<String>::new());
    assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 0, "empty directories must be removed");
}

#[test]
fn exactly_one_of_eight_racing_writers_wins() {
    let dir = TempDir::new();
    for volumes in [[dir.volume(), dir.volume()], [dir.volume(), dir.volume()].map(Volume::without_links)] {
        for round in 0..50 {
            let name = format!("race/{round}");
            let start = Barrier::new(8);
            let winners: Vec<u8> = std::thread::scope(|scope| {
                let writers: Vec<_> = (0..8u8)
                    .map(|writer| {
                        let volume = &volumes[usize::from(writer % 2)];
                        let name = &name;
                        let start = &start;
                        scope.spawn(move || {
                            start.wait();
                            match volume.put(&put(name, &[writer; 1000], CreateOnly::Yes)) {
                                Ok(()) => Some(writer),
                                Err(error) => {
                                    assert_eq!(error, StoreError::AlreadyExists);
                                    None
                                }
                            }
                        })
                    })
                    .collect();
                writers.into_iter().filter_map(|writer| writer.join().unwrap()).collect()
            });
            assert_eq!(winners.len(), 1, "round {round}: {winners:?}");
            assert_eq!(volumes[0].get(&key(&name), 0..1000).unwrap(), vec![winners[0]; 1000]);
            volumes[1].delete(&[key(&name)]).unwrap();
        }
    }
}

#[test]
fn recreates_directory_removed_during_concurrent_put() {
    let dir = TempDir::new();
    let one = dir.volume();
    let two = dir.volume();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for number in 0..300 {
                let name = format!("p/epoch/{number}");
                one.put(&put(&name, b"body", CreateOnly::Yes)).unwrap();
                one.delete(&[key(&name)]).unwrap();
            }
        });
        while !writer.is_finished() {
            two.put(&put("p/epoch/x", b"body", CreateOnly::Yes)).unwrap();
            two.delete(&[key("p/epoch/x")]).unwrap();
        }
    });
    assert_eq!(dir.files(), Vec::<String>::new());
}

#[test]
fn keys_cannot_escape_root_and_symlinks_are_not_followed() {
    let dir = TempDir::new();
    let inner = dir.0.join("bucket");
    fs::create_dir(&inner).unwrap();
    let volume = Volume::open(&inner).unwrap();
    for name in ["../x", "/x", "a/../../x", "..", ".", "a//x", ".new-1", ".claim=x"] {
        volume.put(&put(name, b"body", CreateOnly::Yes)).unwrap();
        assert_eq!(volume.get(&key(name), 0..4).unwrap(), "body", "{name}");
    }
    assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 1, "all files must be inside the root directory");
    assert_eq!(volume.list("", None).unwrap().objects.len(), 8);
    let too_long = volume.put(&put(&"x".repeat(300), b"body", CreateOnly::Yes));
    assert!(matches!(too_long, Err(StoreError::Rejected { .. })), "{too_long:?}");
    fs::write(dir.0.join("secret"), b"secret").unwrap();
    symlink(dir.0.join("secret"), inner.join("=link")).unwrap();
    symlink(&dir.0, inner.join("folder")).unwrap();
    assert!(volume.get(&key("link"), 0..1).is_err());
    assert!(volume.list("", None).unwrap().objects.iter().all(|object| !object.key.as_str().contains("link")));
    assert_eq!(volume.list("folder/", None).unwrap().objects, []);
}

#[test]
fn temp_files_are_not_listed_and_are_removed_when_stale() {
    let dir = TempDir::new();
    let volume = dir.volume();
    volume.put(&put("p/1", b"body", CreateOnly::Yes)).unwrap();
    let old = dir.0.join("p/.new-00-1");
    let young = dir.0.join("p/.new-00-2");
    for file in [&old, &young] {
        fs::write(file, b"half").unwrap();
    }
    let long_ago = SystemTime::now() - Duration::from_secs(2 * 3600);
    fs::File::options().write(true).open(&old).unwrap().set_modified(long_ago).unwrap();
    assert_eq!(names(&volume.list("p/", None).unwrap()), ["p/1"]);
    assert!(!old.exists() && young.exists());
    // A recent claim blocks the key, because its writer may still rename its file.
    let volume = volume.without_links();
    fs::write(dir.0.join("p/.claim=2"), b"").unwrap();
    assert_eq!(volume.put(&put("p/2", b"body", CreateOnly::Yes)), Err(StoreError::AlreadyExists));
    assert_eq!(names(&volume.list("p/", None).unwrap()), ["p/1"]);
    // An object that was created with a hard link blocks its key too, although it has no claim.
    assert_eq!(volume.put(&put("p/1", b"other", CreateOnly::Yes)), Err(StoreError::AlreadyExists));
    volume.delete(&[key("p/1")]).unwrap();
    volume.put(&put("p/1", b"other", CreateOnly::Yes)).unwrap();
}

#[test]
fn claim_of_crashed_writer_is_released_when_stale() {
    let dir = TempDir::new();
    let volume = dir.volume().without_links();
    volume.put(&put("p/1", b"body", CreateOnly::Yes)).unwrap();
    let new = dir.0.join("p/.new-00-1");
    let claims = ["1", "2"].map(|name| dir.0.join(format!("p/.claim={name}")));
    fs::write(&claims[1], b"").unwrap();
    fs::write(&new, b"dead").unwrap();
    let long_ago = SystemTime::now() - Duration::from_secs(2 * 3600);
    for file in claims.iter().chain([&new]) {
        fs::File::options().write(true).open(file).unwrap().set_modified(long_ago).unwrap();
    }
    assert_eq!(volume.put(&put("p/2", b"seal", CreateOnly::Yes)), Err(StoreError::AlreadyExists));
    assert_eq!(names(&volume.list("p/", None).unwrap()), ["p/1"]);
    assert_eq!(dir.files(), ["p/.claim=1", "p/=1"], "the claim of an existing object must be kept");
    volume.put(&put("p/2", b"seal", CreateOnly::Yes)).unwrap();
}

#[test]
fn lists_keys_in_byte_order_across_directories() {
    let dir = TempDir::new();
    let volume = dir.volume();
    let mut all = ["a", "a-b", "a/b", "a/b/c", "a0", "b/1", "b/10", "b/2", "B"];
    for name in all {
        volume.put(&put(name, b"x", CreateOnly::Yes)).unwrap();
    }
    all.sort_unstable();
    assert_eq!(names(&volume.list("", None).unwrap()), all);
    for after in ["", "a", "a-", "a-b", "a/", "a/b", "b/1", "c"] {
        let expected: Vec<_> = all.into_iter().filter(|name| *name > after).collect();
        assert_eq!(names(&volume.list("", Some(&key(after))).unwrap()), expected, "after {after}");
    }
    for prefix in ["a", "a/", "a/b", "b/1", "c"] {
        let expected: Vec<_> = all.into_iter().filter(|name| name.starts_with(prefix)).collect();
        assert_eq!(names(&volume.list(prefix, None).unwrap()), expected, "prefix {prefix}");
    }
}

#[test]
fn pagination_continues_correctly_despite_concurrent_deletes() {
    let dir = TempDir::new();
    let volume = dir.volume();
    let name = |number: usize| format!("p/{number:05}");
    fs::create_dir(dir.0.join("p")).unwrap();
    let all = 2 * LIST_KEYS_MAX + 500;
    for number in 0..all {
        fs::write(dir.0.join(format!("p/={number:05}")), b"xy").unwrap();
    }
    let first = volume.list("p/", None).unwrap();
    assert_eq!((first.objects.len(), first.objects[0].length, first.more), (LIST_KEYS_MAX, 2, More::Yes));
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis();
    assert!(now.abs_diff(u128::try_from(first.objects[0].modified_ms).unwrap()) < 600_000);
    let last = key(&name(LIST_KEYS_MAX - 1));
    assert_eq!(first.objects[LIST_KEYS_MAX - 1].key, last);
    // Delete the whole second page. The listing must return the third page instead.
    let deleted: Vec<_> = (LIST_KEYS_MAX..2 * LIST_KEYS_MAX).map(|number| key(&name(number))).collect();
    volume.delete(&deleted).unwrap();
    let second = volume.list("p/", Some(&last)).unwrap();
    assert_eq!((second.objects.len(), second.more), (500, More::No));
    // The cached walk has been consumed, so repeating the request starts a new one.
    assert_eq!(volume.list("p/", Some(&last)).unwrap(), second);
    volume.list("p/", None).unwrap();
    assert_eq!(volume.list("p", Some(&last)).unwrap(), second, "a different prefix must use its own walk");
}

#[test]
fn missing_root_directory_fails_with_operator_advice() {
    let dir = TempDir::new();
    let open_error = |path: &Path| Volume::open(path).err().unwrap().to_string();
    let missing = dir.0.join("none");
    let failure = open_error(&missing);
    assert!(failure.contains("none") && failure.contains("mount the volume") && failure.contains("mkdir"), "{failure}");
    assert!(!missing.exists(), "the root must not be created, because the volume may not be mounted");
    fs::write(dir.0.join("file"), b"").unwrap();
    assert!(open_error(&dir.0.join("file")).contains("not a directory"));
    // If the root disappears later, requests must report that instead of a missing object.
    let inner = dir.0.join("inner");
    fs::create_dir(&inner).unwrap();
    let volume = Volume::open(&inner).unwrap();
    fs::remove_dir(&inner).unwrap();
    for failure in [
        volume.get(&key("p/1"), 0..1).unwrap_err(),
        volume.put(&put("p/1", b"x", CreateOnly::Yes)).unwrap_err(),
        volume.list("", None).unwrap_err(),
    ] {
        assert!(
            matches!(&failure, StoreError::Transient { reason: why } if why.contains("mount the volume")),
            "{failure:?}"
        );
    }
}

#[test]
fn blocked_call_times_out_without_affecting_other_calls() {
    let dir = TempDir::new();
    let defaults = FileStoreConfig::new(FileUrl { dir: dir.0.clone() });
    let config = FileStoreConfig { attempt_timeout: Duration::from_millis(200), ..defaults };
    let store = open(&config).unwrap();
    // Opening a FIFO blocks until its other end is opened.
    let pipe = dir.0.join("=pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let hung = store.get(&key("pipe"), 0..1).await;
        assert!(matches!(hung, Err(StoreError::Unknown { .. })), "{hung:?}");
        store.put(put("p/1", b"body", CreateOnly::Yes)).await.unwrap();
        assert_eq!(store.put(put("p/1", b"body", CreateOnly::Yes)).await, Err(StoreError::AlreadyExists));
        assert_eq!(store.get(&key("p/1"), 0..4).await.unwrap(), "body");
        assert_eq!(store.get(&key("p/2"), 0..4).await, Err(StoreError::NotFound));
        store.list("p/", None).await.unwrap();
        store.delete(vec![key("p/1"), key("p/2")]).await.unwrap();
    });
    let counts = store.metrics().counts();
    assert_eq!(counts.of(Verb::Get, StatusClass::NoResponse), 1);
    assert_eq!((counts.of(Verb::Put, StatusClass::Success), counts.of(Verb::Put, StatusClass::ClientError)), (1, 1));
    assert_eq!((counts.attempts(Verb::Get), counts.attempts(Verb::List), counts.attempts(Verb::Delete)), (3, 1, 1));
    assert_eq!((counts.sent_bytes, counts.received_bytes), (8, 4));
    // Unblock the pending call, so that the store thread can exit.
    drop(fs::File::options().write(true).open(&pipe).unwrap());
}
