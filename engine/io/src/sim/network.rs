//! The simulated TCP network: listeners, connections, and links that can be slow or partitioned.
//!
//! The network has its own event queue. The `World` calls `next_at`, advances the clock, calls `advance`, and retries
//! the operations that `take_woken` returns.
//!
//! A partitioned link holds back what is sent over it, which models TCP retransmission. If bytes are held for too long,
//! the sender times out and the bytes are lost. The peer sees a reset once the link heals. Killing a machine's
//! processes closes their connections, whereas a machine without power is silent, as if all its links were partitioned.
//!
//! The bytes of a connection arrive in order and are never duplicated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};

use crate::driver::OpId;
use crate::instant::Instant;
use crate::sim::disk::image::os_error;
use crate::sim::event_queue::EventQueue;
use crate::sim::random::Random;

pub(crate) mod connection;
mod links;

use connection::{Connection, End, Handshake, Packet, Side};

/// The accept backlog of a listener. When it is full, further connection attempts retry after one second.
const BACKLOG: usize = 1024;
const SYN_RETRY_DELAY: Duration = Duration::from_secs(1);
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// The default one-way latency between two machines.
const LATENCY: Range<Duration> = Duration::from_micros(50)..Duration::from_micros(500);
/// The default one-way latency within a machine.
const LOOPBACK_LATENCY: Range<Duration> = Duration::from_micros(10)..Duration::from_micros(40);
/// How long a sender retransmits over a partitioned link, and how long a connection to a silent machine survives.
const TIMEOUT: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MachineId(pub(crate) usize);

/// Identifies a shard's pending operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Waiter {
    pub(crate) shard: usize,
    pub(crate) op: OpId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    connection: u64,
    side: Side,
}

impl Endpoint {
    fn peer(self) -> Endpoint {
        Endpoint { side: self.side.other(), ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListenerId(u64);

struct Listener {
    machine_id: MachineId,
    port: u16,
    backlog: VecDeque<u64>,
    waiters: Vec<Waiter>,
}

/// Corrupts the bytes of one send. It returns the replacement bytes, or `None` to leave them unchanged.
pub type Corruptor = Box<dyn FnMut(&Bytes) -> Option<Bytes>>;

#[derive(Default)]
struct Link {
    partitioned: bool,
    refuses_connections: bool,
    latency: Option<Range<Duration>>,
    corruptor: Option<Corruptor>,
}

enum Event {
    Arrive(Endpoint),
    Syn(u64),
    HandshakeResponse(u64),
    /// Times out an endpoint whose sends have been held back, or whose peer has been silent, since the given time.
    Timeout(Endpoint, Instant),
}

pub(crate) struct Network {
    random: Random,
    events: EventQueue<Event>,
    links: BTreeMap<(MachineId, MachineId), Link>,
    without_power: BTreeSet<MachineId>,
    connections: BTreeMap<u64, Connection>,
    listeners: BTreeMap<ListenerId, Listener>,
    next_number: u64,
    next_port: u16,
    woken: Vec<Waiter>,
}

impl Network {
    pub(crate) fn new(random: Random) -> Network {
        Network {
            random,
            events: EventQueue::new(),
            links: BTreeMap::new(),
            without_power: BTreeSet::new(),
            connections: BTreeMap::new(),
            listeners: BTreeMap::new(),
            next_number: 0,
            next_port: FIRST_EPHEMERAL_PORT,
            woken: Vec::new(),
        }
    }

    // Listening and connecting.

    /// Creates a listener. As with `SO_REUSEPORT`, listeners may share a port, and each connection goes to a random
    /// one.
    pub(crate) fn listen(&mut self, machine_id: MachineId, address: SocketAddr) -> (ListenerId, SocketAddr) {
        let port = if address.port() == 0 { self.ephemeral_port() } else { address.port() };
        let id = ListenerId(self.number());
        self.listeners.insert(id, Listener { machine_id, port, backlog: VecDeque::new(), waiters: Vec::new() });
        (id, SocketAddr::new(address.ip(), port))
    }

    pub(crate) fn accept(&mut self, listener: ListenerId, waiter: Waiter) -> Option<(Endpoint, SocketAddr)> {
        let listener = self.listeners.get_mut(&listener).expect("listener is open while its handle exists");
        let Some(connection) = listener.backlog.pop_front() else {
            listener.waiters.push(waiter);
            return None;
        };
        let peer = self.connections[&connection].end(Side::Dialer).address;
        Some((Endpoint { connection, side: Side::Acceptor }, peer))
    }

    /// Starts a connection attempt. `waiter` is woken when `dial_result` has a result.
    pub(crate) fn dial(
        &mut self,
        now: Instant,
        from: (MachineId, IpAddr),
        to: (MachineId, SocketAddr),
        waiter: Waiter,
    ) -> Endpoint {
        let number = self.number();
        let address = SocketAddr::new(from.1, self.ephemeral_port());
        let mut connection = Connection::new((from.0, address), to);
        connection.end_mut(Side::Dialer).readers.push(waiter);
        self.connections.insert(number, connection);
        self.send_syn(now, number);
        Endpoint { connection: number, side: Side::Dialer }
    }

    /// Returns the result of a connection attempt, or `None` if it is still pending. The waiter from `dial` then stays
    /// registered.
    pub(crate) fn dial_result(&self, port: Endpoint) -> Option<io::Result<SocketAddr>> {
        let connection = &self.connections[&port.connection];
        match (connection.handshake, connection.end(Side::Dialer).broken) {
            (Handshake::Completed(Err(error)), _) | (_, Some(error)) => Some(Err(os_error(error))),
            (Handshake::Completed(Ok(())), None) => Some(Ok(connection.end(Side::Acceptor).address)),
            (Handshake::SynSent | Handshake::Responding(_), None) => None,
        }
    }

    pub(crate) fn close_listener(&mut self, now: Instant, id: ListenerId) {
        let listener = self.listeners.remove(&id).expect("listener closed twice");
        for connection in listener.backlog {
            self.reset(now, Endpoint { connection, side: Side::Acceptor });
        }
    }

    // Stream operations.

    /// Sends as much of `parts` as the window allows. Returns `None` if bytes remain, and wakes `waiter` when the
    /// window opens.
    pub(crate) fn send(
        &mut self,
        now: Instant,
        port: Endpoint,
        parts: &mut VecDeque<Bytes>,
        waiter: Waiter,
    ) -> Option<io::Result<()>> {
        let connection = self.connections.get_mut(&port.connection).expect("connection is open");
        let limit = connection.send_window(port.side);
        let end = connection.end_mut(port.side);
        if let Some(error) = end.broken {
            return Some(Err(os_error(error)));
        }
        if end.write_shutdown {
            return Some(Err(os_error(libc::EPIPE)));
        }
        let bytes = take_prefix(parts, limit);
        if !parts.is_empty() {
            end.writers.push(waiter);
        }
        if !bytes.is_empty() {
            self.send_fragmented(now, port, bytes);
        }
        parts.is_empty().then_some(Ok(()))
    }

    /// Receives available bytes. `Ok(0)` means EOF. Returns `None` if nothing has arrived, and wakes `waiter` when
    /// something does.
    pub(crate) fn receive(&mut self, port: Endpoint, into: &mut BytesMut, waiter: Waiter) -> Option<io::Result<usize>> {
        let connection = self.connections.get_mut(&port.connection).expect("connection is open");
        let end = connection.end_mut(port.side);
        let received = end.receive(into);
        match received {
            None => end.readers.push(waiter),
            Some(Ok(1..)) => self.woken.append(&mut connection.end_mut(port.side.other()).writers),
            Some(_) => {}
        }
        received
    }

    /// Lets the peer send `bytes` that have not been read, and returns how many have arrived.
    pub(crate) fn widen_window(&mut self, port: Endpoint, bytes: usize) -> usize {
        let connection = self.connections.get_mut(&port.connection).expect("connection is open");
        self.woken.append(&mut connection.end_mut(port.side.other()).writers);
        connection.end_mut(port.side).widen_window(bytes)
    }

    pub(crate) fn shutdown(&mut self, now: Instant, port: Endpoint) -> io::Result<()> {
        let end = self.end_mut(port);
        if let Some(error) = end.broken {
            return Err(os_error(error));
        }
        if !std::mem::replace(&mut end.write_shutdown, true) {
            self.transmit(now, port, Packet::Fin);
        }
        Ok(())
    }

    /// Closes an endpoint as the kernel does. Unread bytes cause a reset. Otherwise the peer reads the remaining data
    /// and then EOF.
    pub(crate) fn close(&mut self, now: Instant, port: Endpoint) {
        let Some(connection) = self.connections.get(&port.connection) else { return };
        if connection.end(port.side).has_unread() {
            self.reset(now, port);
        } else if self.close_endpoint(port) && !std::mem::replace(&mut self.end_mut(port).write_shutdown, true) {
            self.transmit(now, port, Packet::Fin);
        }
    }

    // Event processing.

    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.events.next_at()
    }

    pub(crate) fn advance(&mut self, now: Instant) {
        while let Some(event) = self.events.pop_due(now) {
            match event {
                Event::Arrive(port) => self.arrive(now, port),
                Event::Syn(number) => self.handle_syn(now, number),
                Event::HandshakeResponse(number) => self.finish_handshake(number),
                Event::Timeout(port, since) => self.time_out(now, port, since),
            }
        }
    }

    /// Moves the woken operations to `into`. The caller must retry each one, and it waits again if it still cannot
    /// proceed.
    pub(crate) fn take_woken(&mut self, into: &mut Vec<Waiter>) {
        into.append(&mut self.woken);
    }

    fn end_mut(&mut self, port: Endpoint) -> &mut End {
        self.connections.get_mut(&port.connection).expect("connection exists").end_mut(port.side)
    }

    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    fn ephemeral_port(&mut self) -> u16 {
        let port = self.next_port;
        self.next_port = port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
        port
    }

    fn send_syn(&mut self, now: Instant, number: u64) {
        let dialer = Endpoint { connection: number, side: Side::Dialer };
        let (from, to) = self.machine_ids(dialer);
        if self.is_open(from, to) && self.is_open(to, from) {
            let at = now + self.latency(from, to);
            self.end_mut(dialer).held_since = None;
            self.events.push(at, Event::Syn(number));
        } else if self.end_mut(dialer).held_since.is_none() {
            self.hold(now, dialer);
        }
    }

    fn handle_syn(&mut self, now: Instant, number: u64) {
        let Some(connection) = self.connections.get(&number) else { return };
        let target = connection.end(Side::Acceptor);
        let machine_id = target.machine_id;
        let port = target.address.port();
        let from = connection.end(Side::Dialer).machine_id;
        if connection.handshake != Handshake::SynSent || connection.end(Side::Dialer).closed {
            return;
        }
        if !self.is_open(from, machine_id) || !self.is_open(machine_id, from) {
            return self.send_syn(now, number);
        }
        let candidates: Vec<ListenerId> = self
            .listeners
            .iter()
            .filter(|(_, listener)| listener.machine_id == machine_id && listener.port == port)
            .map(|(id, _)| *id)
            .collect();
        let is_refused = self.links.get(&(from, machine_id)).is_some_and(|link| link.refuses_connections);
        let result = if is_refused || candidates.is_empty() {
            Err(libc::ECONNREFUSED)
        } else {
            let target = *self.random.pick(&candidates);
            let listener = self.listeners.get_mut(&target).expect("listener exists");
            if listener.backlog.len() == BACKLOG {
                return self.events.push(now + SYN_RETRY_DELAY, Event::Syn(number));
            }
            listener.backlog.push_back(number);
            self.woken.append(&mut listener.waiters);
            Ok(())
        };
        let at = now + self.latency(machine_id, from);
        let connection = self.connections.get_mut(&number).expect("connection exists");
        connection.handshake = Handshake::Responding(result);
        connection.end_mut(Side::Dialer).inbound.last_arrival = at;
        self.events.push(at, Event::HandshakeResponse(number));
    }

    fn finish_handshake(&mut self, number: u64) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        if let Handshake::Responding(result) = connection.handshake {
            connection.handshake = Handshake::Completed(result);
            self.woken.append(&mut connection.end_mut(Side::Dialer).readers);
        }
    }

    /// Sends `bytes`, sometimes split into two packets, to catch code that assumes that a read returns a whole frame.
    fn send_fragmented(&mut self, now: Instant, port: Endpoint, bytes: Bytes) {
        let mut bytes = self.apply_corruptor(port, bytes);
        if bytes.len() > 1 && self.random.ratio(1, 4) {
            let head = bytes.split_to(1 + self.random.index(bytes.len() - 1));
            self.transmit(now, port, Packet::Bytes(head));
        }
        self.transmit(now, port, Packet::Bytes(bytes));
    }

    /// Sends a packet to the peer, or holds it back if the link is down.
    fn transmit(&mut self, now: Instant, from: Endpoint, packet: Packet) {
        let to = from.peer();
        let (machine_id, peer_machine_id) = self.machine_ids(from);
        if self.end_mut(from).held_since.is_some() {
            self.end_mut(to).inbound.push(None, packet);
        } else if self.is_open(machine_id, peer_machine_id) {
            let latency = self.latency(machine_id, peer_machine_id);
            let pipe = &mut self.end_mut(to).inbound;
            let at = (now + latency).max(pipe.last_arrival);
            pipe.push(Some(at), packet);
            self.events.push(at, Event::Arrive(to));
        } else {
            self.end_mut(to).inbound.push(None, packet);
            self.hold(now, from);
        }
    }

    fn arrive(&mut self, now: Instant, port: Endpoint) {
        let Some(connection) = self.connections.get_mut(&port.connection) else { return };
        let end = connection.end_mut(port.side);
        let mut needs_reset = false;
        while let Some(packet) = end.inbound.pop_due(now) {
            match packet {
                Packet::Bytes(bytes) if end.closed => {
                    end.inbound.discard(&bytes);
                    needs_reset = true;
                }
                Packet::Bytes(bytes) => end.inbound.arrive(bytes),
                Packet::Fin => end.inbound.arrive_fin(),
                Packet::Reset => {
                    end.broken.get_or_insert(libc::ECONNRESET);
                    self.woken.append(&mut end.writers);
                }
            }
        }
        self.woken.append(&mut end.readers);
        if needs_reset {
            self.transmit(now, port, Packet::Reset);
        }
    }

    /// Closes this endpoint and sends a reset to its peer.
    fn reset(&mut self, now: Instant, port: Endpoint) {
        if self.close_endpoint(port) {
            self.transmit(now, port, Packet::Reset);
        }
    }

    /// Marks an endpoint as closed and returns whether the connection still exists. The connection is removed if both
    /// ends are closed or it was never established.
    fn close_endpoint(&mut self, port: Endpoint) -> bool {
        let Some(connection) = self.connections.get_mut(&port.connection) else { return false };
        let never_established = port.side == Side::Dialer && matches!(connection.handshake, Handshake::SynSent)
            || matches!(connection.handshake, Handshake::Responding(Err(_)) | Handshake::Completed(Err(_)));
        let end = connection.end_mut(port.side);
        end.closed = true;
        end.inbound.discard_arrived();
        end.readers.clear();
        end.writers.clear();
        if never_established || connection.is_closed() {
            self.connections.remove(&port.connection);
            return false;
        }
        self.woken.append(&mut connection.end_mut(port.side.other()).writers);
        true
    }
}

/// Removes up to `limit` bytes from the front of `parts` and returns a copy of them.
fn take_prefix(parts: &mut VecDeque<Bytes>, limit: usize) -> Bytes {
    let len = limit.min(parts.iter().map(Bytes::len).sum());
    let mut copied = BytesMut::with_capacity(len);
    while let Some(front) = parts.front_mut() {
        let piece = front.len().min(len - copied.len());
        copied.extend_from_slice(&front[..piece]);
        front.advance(piece);
        if !front.is_empty() {
            break;
        }
        parts.pop_front();
    }
    copied.freeze()
}

#[cfg(test)]
mod tests;
