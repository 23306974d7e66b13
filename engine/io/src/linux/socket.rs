//! Socket addresses, and the creation and options of TCP sockets. Only `look_up` blocks.

use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use super::sys::{check, owned};
use crate::limits::LISTEN_BACKLOG;

/// A socket address in the kernel's representation.
pub(super) struct RawAddress {
    pub(super) storage: libc::sockaddr_storage,
    pub(super) len: libc::socklen_t,
}

impl RawAddress {
    pub(super) fn empty() -> Box<RawAddress> {
        // SAFETY: An all-zero `sockaddr_storage` is valid and has family `AF_UNSPEC`.
        let storage = unsafe { std::mem::zeroed() };
        Box::new(RawAddress { storage, len: socklen(size_of::<libc::sockaddr_storage>()) })
    }

    pub(super) fn new(address: SocketAddr) -> Box<RawAddress> {
        let mut raw = RawAddress::empty();
        let storage = &raw mut raw.storage;
        match address {
            SocketAddr::V4(v4) => {
                let value = libc::sockaddr_in {
                    sin_family: family(libc::AF_INET),
                    sin_port: v4.port().to_be(),
                    sin_addr: libc::in_addr { s_addr: u32::from(*v4.ip()).to_be() },
                    sin_zero: [0; 8],
                };
                // SAFETY: `sockaddr_storage` has sufficient size and alignment for `sockaddr_in`.
                unsafe { storage.cast::<libc::sockaddr_in>().write(value) };
                raw.len = socklen(size_of::<libc::sockaddr_in>());
            }
            SocketAddr::V6(v6) => {
                let value = libc::sockaddr_in6 {
                    sin6_family: family(libc::AF_INET6),
                    sin6_port: v6.port().to_be(),
                    sin6_flowinfo: v6.flowinfo(),
                    sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                    sin6_scope_id: v6.scope_id(),
                };
                // SAFETY: `sockaddr_storage` has sufficient size and alignment for `sockaddr_in6`.
                unsafe { storage.cast::<libc::sockaddr_in6>().write(value) };
                raw.len = socklen(size_of::<libc::sockaddr_in6>());
            }
        }
        raw
    }

    pub(super) fn to_address(&self) -> io::Result<SocketAddr> {
        let storage = &raw const self.storage;
        match libc::c_int::from(self.storage.ss_family) {
            libc::AF_INET => {
                // SAFETY: The family is `AF_INET`, so the storage holds a `sockaddr_in`.
                let value = unsafe { storage.cast::<libc::sockaddr_in>().read() };
                let ip = Ipv4Addr::from(u32::from_be(value.sin_addr.s_addr));
                Ok(SocketAddr::new(IpAddr::V4(ip), u16::from_be(value.sin_port)))
            }
            libc::AF_INET6 => {
                // SAFETY: The family is `AF_INET6`, so the storage holds a `sockaddr_in6`.
                let value = unsafe { storage.cast::<libc::sockaddr_in6>().read() };
                let ip = Ipv6Addr::from(value.sin6_addr.s6_addr);
                Ok(SocketAddr::new(IpAddr::V6(ip), u16::from_be(value.sin6_port)))
            }
            other => Err(io::Error::other(format!("unsupported socket address family {other}"))),
        }
    }
}

/// Calls `getaddrinfo`. The error is `NotFound` only if it is certain that the name does not exist.
pub(super) fn look_up(host: &str) -> io::Result<Vec<SocketAddr>> {
    (host, 0).to_socket_addrs().map(Iterator::collect).map_err(|error| {
        // SAFETY: The call returns a static C string.
        let no_such_name = unsafe { CStr::from_ptr(libc::gai_strerror(libc::EAI_NONAME)) }.to_string_lossy();
        // The standard library exposes only the text of the error code.
        let is_unknown = error.to_string().ends_with(&*no_such_name)
            && std::fs::read_to_string("/etc/nsswitch.conf").is_ok_and(|config| reports_dns_failures(&config));
        io::Error::new(if is_unknown { io::ErrorKind::NotFound } else { io::ErrorKind::Other }, error)
    })
}

/// Returns whether the C library, with this `nsswitch.conf`, distinguishes failing name servers from an unknown name.
///
/// It returns the result of the last source that it has asked. Another source, such as `myhostname` or `resolve`, may
/// therefore turn a query that was refused or has timed out into "no such name".
fn reports_dns_failures(nsswitch_conf: &str) -> bool {
    let mut lines = nsswitch_conf.lines().filter_map(|line| line.split('#').next());
    let sources = lines.find_map(|line| line.trim_start().strip_prefix("hosts:")).unwrap_or_default();
    matches!(sources.split_whitespace().collect::<Vec<_>>()[..], ["files", "dns"] | ["dns"])
}

fn socklen(len: usize) -> libc::socklen_t {
    libc::socklen_t::try_from(len).expect("length fits in socklen_t")
}

fn family(family: libc::c_int) -> libc::sa_family_t {
    libc::sa_family_t::try_from(family).expect("address family fits in sa_family_t")
}

fn socket(address: &SocketAddr, flags: libc::c_int) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: The call takes no pointers, and returns a new descriptor or an error.
    unsafe { owned(libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC | flags, 0)) }
}

fn set_option(fd: &OwnedFd, level: libc::c_int, option: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let len = socklen(size_of::<libc::c_int>());
    // SAFETY: `value` outlives the call and is `len` bytes long.
    check(unsafe { libc::setsockopt(fd.as_raw_fd(), level, option, (&raw const value).cast(), len) })
}

pub(super) fn set_no_delay(fd: &OwnedFd) -> io::Result<()> {
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY, 1)
}

/// Creates a socket for `Job::Connect`.
pub(super) fn stream_socket(address: &SocketAddr, flags: libc::c_int) -> io::Result<OwnedFd> {
    let socket = socket(address, flags)?;
    set_no_delay(&socket)?;
    Ok(socket)
}

/// Creates a listening socket and returns it with its bound address.
pub(super) fn listening_socket(address: SocketAddr, flags: libc::c_int) -> io::Result<(OwnedFd, SocketAddr)> {
    let socket = socket(&address, flags)?;
    set_option(&socket, libc::SOL_SOCKET, libc::SO_REUSEADDR, 1)?;
    set_option(&socket, libc::SOL_SOCKET, libc::SO_REUSEPORT, 1)?;
    let raw = RawAddress::new(address);
    // SAFETY: `raw` outlives the call and holds an address of `raw.len` bytes.
    check(unsafe { libc::bind(socket.as_raw_fd(), (&raw const raw.storage).cast(), raw.len) })?;
    // SAFETY: The call takes no pointers.
    check(unsafe { libc::listen(socket.as_raw_fd(), LISTEN_BACKLOG) })?;
    let mut bound = RawAddress::empty();
    let bound = &mut *bound;
    // SAFETY: Both pointers are valid for the call, and `len` is the size of `storage`.
    check(unsafe { libc::getsockname(socket.as_raw_fd(), (&raw mut bound.storage).cast(), &raw mut bound.len) })?;
    Ok((socket, bound.to_address()?))
}

/// Returns the number of received bytes that have not been read. If they are fewer than `bytes`, it enlarges the
/// receive buffer to hold that many.
pub(super) fn buffer_in_kernel(socket: &OwnedFd, bytes: usize) -> io::Result<usize> {
    let mut unread: libc::c_int = 0;
    // SAFETY: `FIONREAD` writes one `c_int`, and `unread` outlives the call.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::FIONREAD, &raw mut unread) })?;
    let unread = usize::try_from(unread).unwrap_or(0);
    if (1..bytes).contains(&unread) {
        // Linux enlarges the buffer to hold the low-water mark, up to half of the limit in `net.ipv4.tcp_rmem`. Unlike
        // `SO_RCVBUF`, this leaves automatic tuning on. The extra quarter covers the kernel's own overhead.
        let mark = libc::c_int::try_from(bytes.saturating_add(bytes / 4)).unwrap_or(libc::c_int::MAX);
        set_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, mark)?;
        set_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, 1)?;
        // Only a read makes the kernel announce the larger window. The peer would otherwise probe for it after 200 ms.
        let mut byte = 0_u8;
        // SAFETY: `byte` outlives the call and is one byte long.
        unsafe { libc::recv(socket.as_raw_fd(), (&raw mut byte).cast(), 1, libc::MSG_PEEK | libc::MSG_DONTWAIT) };
    }
    Ok(unread)
}

pub(super) fn shutdown_writes(fd: RawFd) -> io::Result<()> {
    // SAFETY: The call takes no pointers.
    check(unsafe { libc::shutdown(fd, libc::SHUT_WR) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_that_cannot_exist_is_not_found_unless_the_name_servers_may_have_failed() {
        let config = std::fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
        let is_not_found = look_up("empty..label").unwrap_err().kind() == io::ErrorKind::NotFound;
        assert_eq!(is_not_found, reports_dns_failures(&config));
    }

    #[test]
    fn other_sources_of_host_names_hide_the_failures_of_name_servers() {
        let cases = [
            ("passwd: files systemd\nhosts:\t files dns\n", true),
            ("# hosts: files dns myhostname\nhosts: dns # myhostname\n", true),
            ("hosts: files dns myhostname\n", false),
            ("hosts: files myhostname resolve [!UNAVAIL=return] dns\n", false),
            ("hosts: dns files\n", false),
            ("", false),
        ];
        for (config, expected) in cases {
            assert_eq!(reports_dns_failures(config), expected, "{config}");
        }
    }

    #[test]
    fn raw_address_round_trips() {
        for text in ["10.1.2.3:9092", "[fe80::1]:65535", "[::]:0", "255.0.0.1:1"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(RawAddress::new(address).to_address().unwrap(), address);
        }
        assert!(RawAddress::empty().to_address().is_err());
    }
}
