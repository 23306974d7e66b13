//! A simulated connection: two ends, each with an ordered inbound pipe.
//!
//! ```text
//! send ─> [ in flight: (arrival time or held back, data | FIN | reset) ... ] ─> [ arrived bytes ] ─> recv
//!         └────────────── at most `WINDOW_BYTES` unread; further sends wait ───────────────────┘
//! ```
//! Sending copies the bytes, as a kernel does, so a slow reader does not pin the sender's arena memory.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::instant::Instant;
use crate::sim::disk::image::os_error;
use crate::sim::network::{MachineId, Waiter};

/// The combined capacity of the send buffer, the receive buffer and the bytes in flight, unless it is widened.
pub(crate) const WINDOW_BYTES: usize = 512 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Dialer,
    Acceptor,
}

impl Side {
    pub(crate) fn other(self) -> Side {
        match self {
            Side::Dialer => Side::Acceptor,
            Side::Acceptor => Side::Dialer,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Packet {
    Bytes(Bytes),
    /// The sender has shut down its write half.
    Fin,
    Reset,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handshake {
    /// The SYN is in flight or held back by a partitioned link.
    SynSent,
    /// The listener's machine has accepted or refused the connection, and its response is in flight.
    Responding(Result<(), i32>),
    Completed(Result<(), i32>),
}

/// The inbound direction of one end of a connection.
#[derive(Debug, Default)]
pub(crate) struct Pipe {
    /// Packets in send order with their arrival times. `None` means held back, and all packets after a held one are
    /// also held.
    pub(crate) in_flight: VecDeque<(Option<Instant>, Packet)>,
    arrived: VecDeque<Bytes>,
    ended: bool,
    unread: usize,
    pub(crate) last_arrival: Instant,
}

#[derive(Debug)]
pub(crate) struct End {
    pub(crate) machine_id: MachineId,
    pub(crate) address: SocketAddr,
    pub(crate) inbound: Pipe,
    window_bytes: usize,
    /// The `errno` that all further operations on this end fail with. Bytes that have already arrived can still be read
    /// first.
    pub(crate) broken: Option<i32>,
    pub(crate) closed: bool,
    pub(crate) write_shutdown: bool,
    /// The time since which this end's outgoing packets have been held back.
    pub(crate) held_since: Option<Instant>,
    pub(crate) readers: Vec<Waiter>,
    pub(crate) writers: Vec<Waiter>,
}

#[derive(Debug)]
pub(crate) struct Connection {
    ends: [End; 2],
    pub(crate) handshake: Handshake,
}

impl Connection {
    pub(crate) fn new(dialer: (MachineId, SocketAddr), acceptor: (MachineId, SocketAddr)) -> Connection {
        Connection {
            ends: [dialer, acceptor].map(|(machine_id, address)| End::new(machine_id, address)),
            handshake: Handshake::SynSent,
        }
    }

    pub(crate) fn end(&self, side: Side) -> &End {
        &self.ends[side as usize]
    }

    pub(crate) fn end_mut(&mut self, side: Side) -> &mut End {
        &mut self.ends[side as usize]
    }

    /// Returns how many more bytes this side can send before its peer must read.
    pub(crate) fn send_window(&self, side: Side) -> usize {
        let receiver = self.end(side.other());
        receiver.window_bytes.saturating_sub(receiver.inbound.unread)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.ends.iter().all(|end| end.closed)
    }
}

impl End {
    fn new(machine_id: MachineId, address: SocketAddr) -> End {
        End {
            machine_id,
            address,
            inbound: Pipe::default(),
            window_bytes: WINDOW_BYTES,
            broken: None,
            closed: false,
            write_shutdown: false,
            held_since: None,
            readers: Vec::new(),
            writers: Vec::new(),
        }
    }

    /// Moves arrived bytes into the spare capacity of `into`. Returns `None` if nothing has arrived yet.
    pub(crate) fn receive(&mut self, into: &mut BytesMut) -> Option<io::Result<usize>> {
        let mut received = 0;
        while into.capacity() > into.len()
            && let Some(front) = self.inbound.arrived.front_mut()
        {
            let piece = front.len().min(into.capacity() - into.len());
            into.put_slice(&front[..piece]);
            front.advance(piece);
            received += piece;
            if front.is_empty() {
                self.inbound.arrived.pop_front();
            }
        }
        self.inbound.unread -= received;
        match (received, self.broken, self.inbound.ended) {
            (0, Some(error), _) => Some(Err(os_error(error))),
            (0, None, true) => Some(Ok(0)),
            (0, None, false) => None,
            (received, ..) => Some(Ok(received)),
        }
    }

    /// Makes the window hold at least `bytes`, and returns the number of bytes that have arrived.
    pub(crate) fn widen_window(&mut self, bytes: usize) -> usize {
        self.window_bytes = self.window_bytes.max(bytes);
        self.inbound.arrived.iter().map(Bytes::len).sum()
    }

    pub(crate) fn has_unread(&self) -> bool {
        !self.inbound.arrived.is_empty()
    }
}

impl Pipe {
    pub(crate) fn push(&mut self, at: Option<Instant>, packet: Packet) {
        if let Packet::Bytes(bytes) = &packet {
            self.unread += bytes.len();
        }
        if let Some(at) = at {
            assert!(at >= self.last_arrival, "packets of a connection must arrive in order");
            self.last_arrival = at;
        }
        self.in_flight.push_back((at, packet));
    }

    /// Removes and returns the next packet if it is due at `now`.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<Packet> {
        match self.in_flight.front() {
            Some((Some(at), _)) if *at <= now => self.in_flight.pop_front().map(|(_, packet)| packet),
            _ => None,
        }
    }

    pub(crate) fn arrive(&mut self, bytes: Bytes) {
        self.arrived.push_back(bytes);
    }

    pub(crate) fn arrive_fin(&mut self) {
        self.ended = true;
    }

    /// Discards bytes that arrived after this end was closed.
    pub(crate) fn discard(&mut self, bytes: &Bytes) {
        self.unread -= bytes.len();
    }

    pub(crate) fn discard_arrived(&mut self) {
        self.unread -= self.arrived.drain(..).map(|bytes| bytes.len()).sum::<usize>();
    }

    /// Holds back all in-flight packets until the link heals, and returns whether there were any.
    pub(crate) fn hold(&mut self) -> bool {
        for (at, _) in &mut self.in_flight {
            *at = None;
        }
        !self.in_flight.is_empty()
    }

    /// Discards the held packets after the sender has timed out.
    pub(crate) fn discard_held(&mut self) {
        while let Some((None, _)) = self.in_flight.back() {
            if let Some((_, Packet::Bytes(bytes))) = self.in_flight.pop_back() {
                self.unread -= bytes.len();
            }
        }
    }
}
