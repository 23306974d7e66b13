//! The effect of partitions, process kills and power losses on connections.
//!
//! A link is open if it is not partitioned and both machines have power. An endpoint's `held_since` is set while its
//! data or its SYN waits for a link. The timestamp also distinguishes the current `Timeout` event from stale ones.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::instant::Instant;
use crate::sim::network::connection::{Handshake, Packet, Side};
use crate::sim::network::{Corruptor, Endpoint, Event, LATENCY, LOOPBACK_LATENCY, Link, MachineId, Network, TIMEOUT};

impl Network {
    /// Simulates a process kill. The kernel closes or resets each connection at random, including those not yet
    /// accepted.
    pub(crate) fn kill(&mut self, now: Instant, machine_id: MachineId) {
        self.listeners.retain(|_, listener| listener.machine_id != machine_id);
        for port in self.open_ends(machine_id) {
            if self.random.ratio(1, 2) { self.reset(now, port) } else { self.close(now, port) }
        }
    }

    /// Simulates a power loss. Undelivered data is lost, and peers notice nothing until they time out or the machine
    /// returns.
    pub(crate) fn power_off(&mut self, now: Instant, machine_id: MachineId) {
        self.without_power.insert(machine_id);
        self.hold_all(now);
        self.listeners.retain(|_, listener| listener.machine_id != machine_id);
        for port in self.open_ends(machine_id) {
            if self.close_endpoint(port) {
                let peer = self.end_mut(port.peer());
                peer.inbound.discard_held();
                if peer.held_since.is_none() {
                    self.hold(now, port.peer());
                }
            }
        }
    }

    /// Restores power. The machine has forgotten its connections, so it resets them, as it would in response to a
    /// peer's probe.
    pub(crate) fn power_on(&mut self, now: Instant, machine_id: MachineId) {
        self.without_power.remove(&machine_id);
        self.release_all(now);
        for port in self.all_ends() {
            let connection = &self.connections[&port.connection];
            let end = connection.end(port.side);
            let peer = connection.end(port.side.other());
            if end.machine_id == machine_id && end.closed && !peer.closed {
                self.transmit(now, port, Packet::Reset);
            }
        }
    }

    pub(crate) fn partition(&mut self, now: Instant, from: MachineId, to: MachineId) {
        self.links.entry((from, to)).or_default().partitioned = true;
        self.hold_all(now);
    }

    pub(crate) fn heal(&mut self, now: Instant, from: MachineId, to: MachineId) {
        self.links.entry((from, to)).or_default().partitioned = false;
        self.release_all(now);
    }

    pub(crate) fn heal_all(&mut self, now: Instant) {
        for link in self.links.values_mut() {
            *link = Link::default();
        }
        self.release_all(now);
    }

    pub(crate) fn refuse_connections(&mut self, from: MachineId, to: MachineId) {
        self.links.entry((from, to)).or_default().refuses_connections = true;
    }

    pub(crate) fn set_latency(&mut self, from: MachineId, to: MachineId, latency: Range<Duration>) {
        self.links.entry((from, to)).or_default().latency = Some(latency);
    }

    /// Installs a corruptor on a link. `None` removes it.
    pub(crate) fn set_corruptor(&mut self, from: MachineId, to: MachineId, corruptor: Option<Corruptor>) {
        self.links.entry((from, to)).or_default().corruptor = corruptor;
    }

    /// Applies the link's corruptor, if any, to bytes that this endpoint sends.
    pub(super) fn apply_corruptor(&mut self, port: Endpoint, bytes: Bytes) -> Bytes {
        let machine_ids = self.machine_ids(port);
        let corruptor = self.links.get_mut(&machine_ids).and_then(|link| link.corruptor.as_mut());
        let Some(altered) = corruptor.and_then(|corruptor| corruptor(&bytes)) else { return bytes };
        assert_eq!(altered.len(), bytes.len(), "a corruptor must not change the number of bytes");
        altered
    }

    /// Marks an endpoint as waiting for its link and schedules its timeout.
    pub(super) fn hold(&mut self, now: Instant, port: Endpoint) {
        let at = now + self.random.duration(&TIMEOUT);
        self.end_mut(port).held_since = Some(now);
        self.events.push(at, Event::Timeout(port, now));
    }

    pub(super) fn time_out(&mut self, now: Instant, port: Endpoint, since: Instant) {
        let Some(connection) = self.connections.get_mut(&port.connection) else { return };
        let end = connection.end_mut(port.side);
        if end.held_since != Some(since) || end.closed {
            return;
        }
        end.broken.get_or_insert(libc::ETIMEDOUT);
        self.woken.append(&mut end.readers);
        self.woken.append(&mut end.writers);
        connection.end_mut(port.side.other()).inbound.discard_held();
        if connection.handshake != Handshake::SynSent {
            self.transmit(now, port, Packet::Reset);
        }
    }

    /// Holds back the in-flight packets on every link that is not open.
    fn hold_all(&mut self, now: Instant) {
        for port in self.all_ends() {
            let (from, to) = self.machine_ids(port);
            if self.is_open(from, to) {
                continue;
            }
            let held = self.end_mut(port.peer()).inbound.hold();
            if held && self.end_mut(port).held_since.is_none() {
                self.hold(now, port);
            }
        }
    }

    /// Resumes delivery of held packets on every link that is open again.
    fn release_all(&mut self, now: Instant) {
        for port in self.all_ends() {
            let (from, to) = self.machine_ids(port);
            let connection = &self.connections[&port.connection];
            if connection.end(port.side).held_since.is_none() || !self.is_open(from, to) {
                continue;
            }
            if connection.handshake == Handshake::SynSent {
                self.send_syn(now, port.connection);
                continue;
            }
            self.end_mut(port).held_since = None;
            let peer = port.peer();
            for index in 0..self.end_mut(peer).inbound.in_flight.len() {
                let latency = self.latency(from, to);
                let pipe = &mut self.end_mut(peer).inbound;
                let (arrival, _) = &mut pipe.in_flight[index];
                if arrival.is_none() {
                    let at = (now + latency).max(pipe.last_arrival);
                    *arrival = Some(at);
                    pipe.last_arrival = at;
                    self.events.push(at, Event::Arrive(peer));
                }
            }
        }
    }

    pub(super) fn is_open(&self, from: MachineId, to: MachineId) -> bool {
        !self.without_power.contains(&from)
            && !self.without_power.contains(&to)
            && !self.links.get(&(from, to)).is_some_and(|link| link.partitioned)
    }

    pub(super) fn latency(&mut self, from: MachineId, to: MachineId) -> Duration {
        let link = self.links.get(&(from, to)).and_then(|link| link.latency.as_ref());
        let default = if from == to { &LOOPBACK_LATENCY } else { &LATENCY };
        self.random.duration(link.unwrap_or(default))
    }

    fn open_ends(&self, machine_id: MachineId) -> Vec<Endpoint> {
        let is_open = |port: &Endpoint| {
            let connection = &self.connections[&port.connection];
            let end = connection.end(port.side);
            let established =
                matches!(connection.handshake, Handshake::Responding(Ok(())) | Handshake::Completed(Ok(())));
            end.machine_id == machine_id && !end.closed && (established || port.side == Side::Dialer)
        };
        self.all_ends().into_iter().filter(is_open).collect()
    }

    fn all_ends(&self) -> Vec<Endpoint> {
        let sides = [Side::Dialer, Side::Acceptor];
        self.connections
            .keys()
            .flat_map(|connection| sides.map(|side| Endpoint { connection: *connection, side }))
            .collect()
    }

    pub(super) fn machine_ids(&self, port: Endpoint) -> (MachineId, MachineId) {
        let connection = &self.connections[&port.connection];
        (connection.end(port.side).machine_id, connection.end(port.side.other()).machine_id)
    }
}
