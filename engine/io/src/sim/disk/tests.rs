//! Tests of which namespace changes survive a process kill, a power loss and a directory sync.

use super::*;

fn open(disk: &mut Disk, path: &str) -> Inode {
    disk.open(Path::new(path), IfMissing::Create).unwrap()
}

fn sync(disk: &mut Disk, node: Inode) -> io::Result<()> {
    let mark = disk.begin_sync(node);
    disk.end_sync(node, mark)
}

fn names(disk: &Disk, path: &str) -> Vec<String> {
    disk.list(Path::new(path)).unwrap().into_iter().map(|entry| entry.name).collect()
}

fn disk_with_log_dir() -> Disk {
    let mut disk = Disk::new();
    disk.create_dir_all(Path::new("/data/log")).unwrap();
    for dir in ["/", "/data"] {
        let node = disk.find(Path::new(dir)).unwrap();
        sync(&mut disk, node).unwrap();
    }
    disk
}

#[test]
fn kill_keeps_unsynced_data_and_releases_locks() {
    let mut disk = disk_with_log_dir();
    let file = open(&mut disk, "/data/log/0");
    disk.write(file, 0, b"bytes", &mut Random::seeded(1)).unwrap();
    assert!(disk.lock(file));
    disk.rename(Path::new("/data/log/0"), Path::new("/data/log/1")).unwrap();
    disk.kill();
    assert_eq!(names(&disk, "/data/log"), ["1"]);
    let again = open(&mut disk, "/data/log/1");
    let mut bytes = [0; 10];
    assert_eq!(disk.read(again, 0, &mut bytes).unwrap(), 5);
    assert_eq!(&bytes[..5], b"bytes");
    assert!(disk.lock(again));
}

#[test]
fn power_loss_can_lose_new_file_unless_directory_was_synced() {
    let survives = |sync_dir: bool, seed: u64| {
        let mut disk = disk_with_log_dir();
        let file = open(&mut disk, "/data/log/0");
        sync(&mut disk, file).unwrap();
        if sync_dir {
            let dir = disk.find(Path::new("/data/log")).unwrap();
            sync(&mut disk, dir).unwrap();
        }
        disk.lose_power(&mut Random::seeded(seed));
        !names(&disk, "/data/log").is_empty()
    };
    assert!((0..20).all(|seed| survives(true, seed)));
    assert!((0..20).any(|seed| survives(false, seed)) && (0..20).any(|seed| !survives(false, seed)));
}

#[test]
fn rename_is_atomic_across_power_loss() {
    let mut seen = BTreeSet::new();
    for seed in 0..30 {
        let mut disk = disk_with_log_dir();
        let mut random = Random::seeded(seed);
        let dir = disk.find(Path::new("/data/log")).unwrap();
        for (name, bytes) in [("/data/log/state", b"old"), ("/data/log/new", b"new")] {
            let file = open(&mut disk, name);
            disk.write(file, 0, bytes, &mut random).unwrap();
            sync(&mut disk, file).unwrap();
            sync(&mut disk, dir).unwrap();
        }
        disk.rename(Path::new("/data/log/new"), Path::new("/data/log/state")).unwrap();
        disk.lose_power(&mut random);
        let file = open(&mut disk, "/data/log/state");
        let mut bytes = [0; 3];
        disk.read(file, 0, &mut bytes).unwrap();
        assert_eq!(names(&disk, "/data/log").len(), if &bytes == b"old" { 2 } else { 1 });
        seen.insert(bytes);
    }
    assert_eq!(seen, BTreeSet::from([*b"old", *b"new"]));
}

#[test]
fn removed_file_is_readable_until_closed() {
    let mut disk = disk_with_log_dir();
    let file = open(&mut disk, "/data/log/0");
    disk.write(file, 0, b"bytes", &mut Random::seeded(1)).unwrap();
    disk.remove_file(Path::new("/data/log/0")).unwrap();
    let dir = disk.find(Path::new("/data/log")).unwrap();
    sync(&mut disk, dir).unwrap();
    disk.collect_garbage();
    assert_eq!(disk.read(file, 0, &mut [0; 5]).unwrap(), 5);
    disk.close(file);
    disk.collect_garbage();
    assert!(disk.files.is_empty());
}

#[test]
fn namespace_errors_match_posix() {
    let mut disk = disk_with_log_dir();
    let code = |result: io::Result<()>| result.unwrap_err().raw_os_error().unwrap();
    assert_eq!(code(disk.open(Path::new("/data/log/0"), IfMissing::Fail).map(drop)), libc::ENOENT);
    assert_eq!(code(disk.open(Path::new("/no/0"), IfMissing::Create).map(drop)), libc::ENOENT);
    open(&mut disk, "/data/log/0");
    assert_eq!(code(disk.create_dir(Path::new("/data/log"))), libc::EEXIST);
    disk.create_dir(Path::new("/data/empty")).unwrap();
    assert_eq!(code(disk.rename(Path::new("/data/empty"), Path::new("/data/log"))), libc::ENOTEMPTY);
    assert_eq!(code(disk.rename(Path::new("/data"), Path::new("/data/log/data"))), libc::EINVAL);
    disk.rename(Path::new("/data/log"), Path::new("/data/empty")).unwrap();
    disk.rename(Path::new("/data/empty"), Path::new("/data/log")).unwrap();
    assert_eq!(code(disk.remove_file(Path::new("/data/log"))), libc::EISDIR);
    assert_eq!(code(disk.list(Path::new("/data/log/0")).map(drop)), libc::ENOTDIR);
    disk.remove_dir_all(Path::new("/data/log")).unwrap();
    assert!(names(&disk, "/data").is_empty());
}

#[test]
fn write_fault_respects_path_filter_and_count() {
    let mut disk = disk_with_log_dir();
    let mut random = Random::seeded(1);
    let log = open(&mut disk, "/data/log/0");
    let other = open(&mut disk, "/data/other");
    disk.write_fault = Some(DiskFault::next().on("log/").with(libc::ENOSPC));
    disk.write(other, 0, b"x", &mut random).unwrap();
    assert_eq!(disk.write(log, 0, b"x", &mut random).unwrap_err().raw_os_error(), Some(libc::ENOSPC));
    disk.write(log, 0, b"x", &mut random).unwrap();
    disk.sync_fault = Some(DiskFault::next());
    assert!(sync(&mut disk, log).is_err());
    assert!(sync(&mut disk, log).is_ok());
}
