//! Measures the round trip and the throughput to a broker, or to a peer that runs `sakia selftest --listen`.
//!
//! A broker's round trip is that of ApiVersions. Its throughput is that of Produce requests for a topic that does not
//! exist, which any Kafka-protocol broker reads completely and then rejects. There is no such request for the opposite
//! direction, so only a peer is measured in both.

use std::time::Instant;
use std::{fmt, io, thread};

use bytes::Bytes;
use sakia_admin::format;
use sakia_client::{BrokerAddress, Client, ClientError, Connector};
use sakia_protocol::client::ApiVersions;
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use serde::Serialize;
use usize_cast::FromUsize;

use super::measurement::{Latency, SAMPLES_MAX, TimeLimit, bytes_per_second};
use super::peer::{PeerConnection, TRANSFER_BYTES_MAX};
use super::report::Outcome;
use crate::error::CliError;
use crate::output::{align_columns, row};

/// The number of connections in a throughput measurement. Each has one transfer in flight.
const CONNECTIONS: usize = 8;

/// Even if this topic exists, nothing is appended to it, because the requests contain no valid batch.
const MISSING_TOPIC: &str = "__sakia_selftest_missing_topic";

/// The other end of a network measurement.
pub(super) enum NetworkTarget {
    Broker { node_id: i32, address: BrokerAddress, connector: Connector },
    Peer(BrokerAddress),
}

impl fmt::Display for NetworkTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Broker { node_id, address, .. } => write!(f, "broker {node_id} at {address}"),
            Self::Peer(address) => write!(f, "peer {address}"),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct NetworkResult {
    pub(super) round_trip: Latency,
    pub(super) send_bytes_per_second: u64,
    /// `None` if the target is a broker.
    pub(super) receive_bytes_per_second: Option<u64>,
}

impl NetworkResult {
    pub(super) fn outcome(self) -> Outcome {
        let mut rows = vec![
            row([&"round trip", &self.round_trip]),
            row([&"send", &format::byte_rate(self.send_bytes_per_second as f64)]),
        ];
        rows.extend(self.receive_bytes_per_second.map(|rate| row([&"receive", &format::byte_rate(rate as f64)])));
        Outcome::passed("measured", align_columns(rows, 0..0), serde_json::json!(self))
    }
}

pub(super) fn measure(target: &NetworkTarget, limit: &TimeLimit) -> Result<NetworkResult, CliError> {
    match target {
        NetworkTarget::Broker { address, connector, .. } => Ok(measure_broker(connector, address, limit)?),
        NetworkTarget::Peer(address) => measure_peer(address, limit)
            .map_err(|error| CliError::failed(format!("{error}; check that the peer runs `sakia selftest --listen`"))),
    }
}

fn measure_broker(
    connector: &Connector,
    address: &BrokerAddress,
    limit: &TimeLimit,
) -> Result<NetworkResult, ClientError> {
    let connect = || connector.connect(address);
    let partition = PartitionProduceData { index: 0, records: Some(Bytes::from(vec![0; TRANSFER_BYTES_MAX])) };
    let topic =
        TopicProduceData { name: MISSING_TOPIC.to_owned(), partition_data: vec![partition], ..Default::default() };
    let produce = ProduceRequest { transactional_id: None, acks: 1, timeout_ms: 1000, topic_data: vec![topic] };
    let ping =
        |client: &mut Client| client.call_with_version(&ApiVersions::request(), ApiVersions::REQUEST_VERSION).map(drop);
    Ok(NetworkResult {
        round_trip: round_trips(limit, connect()?, ping)?,
        send_bytes_per_second: throughput(limit, connect, |client| client.call_with_topic_names(&produce).map(drop))?,
        receive_bytes_per_second: None,
    })
}

fn measure_peer(address: &BrokerAddress, limit: &TimeLimit) -> io::Result<NetworkResult> {
    let connect = || PeerConnection::connect(address);
    Ok(NetworkResult {
        round_trip: round_trips(limit, connect()?, |peer| peer.exchange(0, 1))?,
        send_bytes_per_second: throughput(limit, connect, |peer| peer.exchange(TRANSFER_BYTES_MAX, 1))?,
        receive_bytes_per_second: Some(throughput(limit, connect, |peer| peer.exchange(0, TRANSFER_BYTES_MAX))?),
    })
}

fn round_trips<C, E>(
    limit: &TimeLimit,
    mut connection: C,
    ping: impl Fn(&mut C) -> Result<(), E>,
) -> Result<Latency, E> {
    let mut samples = Vec::new();
    let started = Instant::now();
    loop {
        let sent = Instant::now();
        ping(&mut connection)?;
        samples.push(sent.elapsed());
        if u64::from_usize(samples.len()) == SAMPLES_MAX || limit.is_reached(started.elapsed()) {
            return Ok(Latency::of(samples));
        }
    }
}

/// Repeats a transfer of `TRANSFER_BYTES_MAX` on several connections, and returns the total bytes per second.
fn throughput<C: Send, E: Send>(
    limit: &TimeLimit,
    connect: impl Fn() -> Result<C, E>,
    transfer: impl Fn(&mut C) -> Result<(), E> + Sync,
) -> Result<u64, E> {
    let connections = (0..CONNECTIONS).map(|_| connect()).collect::<Result<Vec<C>, E>>()?;
    let started = Instant::now();
    let run = &|mut connection: C| {
        let mut count = 0;
        while count == 0 || !limit.is_reached(started.elapsed()) {
            transfer(&mut connection)?;
            count += 1;
        }
        Ok(count)
    };
    let count = thread::scope(|scope| {
        let threads: Vec<_> = connections.into_iter().map(|connection| scope.spawn(move || run(connection))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a transfer does not panic")).sum::<Result<usize, E>>()
    })?;
    Ok(bytes_per_second(count, TRANSFER_BYTES_MAX, started.elapsed()))
}
