//! Finds the process of a broker that runs on this machine, so that the CPU time of any product can be measured.

use std::net::{ToSocketAddrs, UdpSocket};
use std::path::PathBuf;

use procfs::net::TcpState;
use procfs::process::{FDTarget, Process};
use sakia_client::BrokerAddress;

use super::machine;
use crate::result::MachineInfo;

/// Returns the ID of the process that listens at `address` and has a file open in one of `log_dirs`. The file tells the
/// broker from a proxy or a tunnel. The processes of other users are invisible, except to root.
pub(super) fn find(address: &BrokerAddress, log_dirs: &[PathBuf]) -> Option<u32> {
    // Only an address of this machine can be bound.
    let mut addresses = (address.host(), 0).to_socket_addrs().ok()?;
    addresses.find(|address| UdpSocket::bind(address).is_ok())?;
    let sockets = [procfs::net::tcp(), procfs::net::tcp6()].into_iter().flatten().flatten();
    let listeners = sockets.filter(|it| it.state == TcpState::Listen && it.local_address.port() == address.port());
    let inodes: Vec<u64> = listeners.map(|listener| listener.inode).collect();
    let log_dirs: Vec<PathBuf> =
        log_dirs.iter().map(|dir| dir.canonicalize().unwrap_or_else(|_| dir.clone())).collect();
    let is_broker = |process: &Process| {
        let files: Vec<FDTarget> = process.fd().into_iter().flatten().flatten().map(|file| file.target).collect();
        let is_listener = |file: &FDTarget| matches!(file, FDTarget::Socket(inode) if inodes.contains(inode));
        let is_log =
            |file: &FDTarget| matches!(file, FDTarget::Path(path) if log_dirs.iter().any(|it| path.starts_with(it)));
        files.iter().any(is_listener) && files.iter().any(is_log)
    };
    procfs::process::all_processes().ok()?.flatten().find(is_broker)?.pid.try_into().ok()
}

/// Describes this machine with the CPUs on which a process may run.
pub(super) fn machine_of(id: u32) -> Option<MachineInfo> {
    let ranges = Process::new(id.try_into().ok()?).ok()?.status().ok()?.cpus_allowed_list?;
    Some(MachineInfo { cpus: ranges.into_iter().flat_map(|(first, last)| first..=last).count(), ..machine::describe() })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn listener_is_a_broker_only_if_it_has_a_file_of_a_log_directory_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = BrokerAddress::new("127.0.0.1", listener.local_addr().unwrap().port());
        let dirs = [PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/runner")];
        assert_eq!(find(&address, &dirs), None);
        let _file = std::fs::File::open(dirs[0].join("mod.rs")).unwrap();
        assert_eq!(find(&address, &dirs), Some(std::process::id()));
        assert!(machine_of(std::process::id()).unwrap().cpus >= 1);
    }
}
