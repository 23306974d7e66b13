//! A small blocking Kafka client. Benchmarks use it for every broker implementation, so that results differ only by
//! broker.
//!
//! It uses fixed API versions that identify topics by name (Produce v9, Fetch v12). Both Apache Kafka 4.3 and Sakia
//! support them.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Decode, Reader};
use sakia_protocol::header::{RequestHeader, decode_response_header, encode_request};
use sakia_protocol::ids::Uuid;
use sakia_protocol::list_offsets::{EARLIEST_LOCAL, LATEST};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};

use crate::error::BenchError;

/// The timeout for connecting, for each response and for each `wait_*` method.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A connection to one broker with one request in flight at a time.
pub struct Client {
    stream: TcpStream,
    client_id: String,
    correlation_id: i32,
}

/// The broker that leads a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leader {
    pub node: i32,
    pub address: SocketAddr,
}

impl Client {
    /// Connects with the `client.id` `sakia-bench`.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub fn connect(address: SocketAddr) -> Result<Self, BenchError> {
        Self::connect_as("sakia-bench", address)
    }

    /// Connects with the given `client.id`.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub fn connect_as(client_id: &str, address: SocketAddr) -> Result<Self, BenchError> {
        let failed = |error: std::io::Error| BenchError::with_context(address, error);
        let stream = TcpStream::connect_timeout(&address, TIMEOUT).map_err(failed)?;
        stream.set_nodelay(true).and(stream.set_read_timeout(Some(TIMEOUT))).map_err(failed)?;
        Ok(Self { stream, client_id: client_id.to_owned(), correlation_id: 0 })
    }

    /// Resolves `host:port` and connects to the first address that accepts.
    ///
    /// # Errors
    /// Fails if the name does not resolve or no address accepts the connection.
    pub fn connect_to_host(address: &str) -> Result<Self, BenchError> {
        let mut last = BenchError::new(format!("{address} did not resolve to any address"));
        for socket in address.to_socket_addrs().map_err(|error| BenchError::with_context(address, error))? {
            match Self::connect(socket) {
                Ok(client) => return Ok(client),
                Err(cause) => last = cause,
            }
        }
        Err(last)
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// Fails on an I/O error, a timeout or a malformed response. Error codes inside the response are not checked.
    pub fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, BenchError> {
        let failed = |cause: &dyn std::fmt::Display| BenchError::with_context(R::KEY.name(), cause);
        let version = version(R::KEY);
        self.correlation_id += 1;
        let header = RequestHeader {
            api_key: R::KEY,
            api_version: version,
            correlation_id: self.correlation_id,
            client_id: Some(self.client_id.as_str().into()),
        };
        let frame = encode_request(&header, request).map_err(|error| failed(&error))?;
        self.stream.write_all(&frame).map_err(|error| failed(&error))?;
        let received = self.receive().map_err(|error| failed(&error))?;
        let mut reader = Reader::new(&received);
        let correlation_id = decode_response_header(&mut reader, R::KEY, version).map_err(|error| failed(&error))?;
        if correlation_id != self.correlation_id {
            return Err(failed(&"response has the wrong correlation ID"));
        }
        let response = R::Response::decode(&mut reader, version).map_err(|error| failed(&error))?;
        reader.end().map_err(|error| failed(&error))?;
        Ok(response)
    }

    fn receive(&mut self) -> std::io::Result<Bytes> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let length = usize::try_from(i32::from_be_bytes(length)).unwrap_or(usize::MAX);
        if length > RESPONSE_BYTES_MAX {
            return Err(std::io::Error::other(format!("response of {length} bytes is too large")));
        }
        let mut frame = vec![0; length];
        self.stream.read_exact(&mut frame)?;
        Ok(Bytes::from(frame))
    }

    /// Creates a topic with one partition and replication factor 2.
    ///
    /// # Errors
    /// Fails if the request fails or the broker rejects the topic.
    pub fn create_topic(&mut self, name: &str, configs: &[(&str, &str)]) -> Result<(), BenchError> {
        let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
            name: (*name).to_owned(),
            value: Some((*value).to_owned()),
        };
        let topic = CreatableTopic {
            name: name.to_owned(),
            num_partitions: 1,
            replication_factor: 2,
            configs: configs.iter().map(config).collect(),
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..Default::default() };
        for result in self.call(&request)?.topics {
            if result.error_code != 0 {
                let cause = result.error_message.unwrap_or_default();
                return Err(BenchError::new(format!(
                    "failed to create topic {name}: error {} {cause}",
                    result.error_code
                )));
            }
        }
        Ok(())
    }

    /// Waits until a single-partition topic has a leader and two in-sync replicas, and returns the leader.
    ///
    /// # Errors
    /// Fails if a request fails or the wait times out.
    pub fn wait_for_leader(&mut self, topic: &str) -> Result<Leader, BenchError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(leader) = leader_in(&self.topic_metadata(topic)?) {
                return Ok(leader);
            }
            if Instant::now() > deadline {
                return Err(BenchError::new(format!("topic {topic} has no leader with two replicas in sync")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the connected broker serves a single-partition topic as leader, which happens shortly after the
    /// metadata names it.
    ///
    /// # Errors
    /// Fails if a request fails or the wait times out.
    pub fn wait_for_leadership(&mut self, topic: &str) -> Result<(), BenchError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.offset(topic, LATEST)? {
                (0, _) => return Ok(()),
                (error, _) if Instant::now() > deadline => {
                    return Err(BenchError::new(format!(
                        "timed out waiting for the broker to become leader of {topic} (error {error})"
                    )));
                }
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Returns the local log start offset of a single-partition topic. Earlier offsets exist only in tiered storage.
    /// The client must be connected to the leader.
    ///
    /// # Errors
    /// Fails if the request fails or returns an error code.
    pub fn local_log_start_offset(&mut self, topic: &str) -> Result<i64, BenchError> {
        match self.offset(topic, EARLIEST_LOCAL)? {
            (0, offset) => Ok(offset),
            (error, _) => Err(BenchError::new(format!("{topic}: error {error}"))),
        }
    }

    /// Returns a topic's ID, which appears in the keys of its objects.
    ///
    /// # Errors
    /// Fails if the request fails or the response contains no topic.
    pub fn topic_id(&mut self, topic: &str) -> Result<Uuid, BenchError> {
        let received = self.topic_metadata(topic)?;
        received
            .topics
            .first()
            .map(|topic| topic.topic_id)
            .ok_or_else(|| BenchError::new(format!("unknown topic {topic}")))
    }

    /// Fetches metadata for all brokers and one topic.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub fn topic_metadata(&mut self, topic: &str) -> Result<MetadataResponse, BenchError> {
        let named = MetadataRequestTopic { name: Some(topic.to_owned()), ..Default::default() };
        self.call(&MetadataRequest { topics: Some(vec![named]), ..Default::default() })
    }

    /// Sends a `ListOffsets` request for partition 0 and returns the error code and offset.
    fn offset(&mut self, topic: &str, timestamp: i64) -> Result<(i16, i64), BenchError> {
        let partition = ListOffsetsPartition { partition_index: 0, current_leader_epoch: -1, timestamp };
        let request = ListOffsetsRequest {
            replica_id: -1,
            topics: vec![ListOffsetsTopic { name: topic.to_owned(), partitions: vec![partition] }],
            ..Default::default()
        };
        let response = self.call(&request)?;
        let received = response.topics.first().and_then(|topic| topic.partitions.first());
        Ok(received.map_or((-1, -1), |entry| (entry.error_code, entry.offset)))
    }

    /// Returns the number of live brokers according to the connected broker.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub fn live_brokers(&mut self) -> Result<usize, BenchError> {
        let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
        Ok(self.call(&request)?.brokers.len())
    }

    /// Waits until the high watermark of a single-partition topic reaches `end`, so that both replicas have every
    /// record. The client must be connected to the leader.
    ///
    /// # Errors
    /// Fails if a request fails, the high watermark passes `end` or the wait times out.
    pub fn wait_for_high_watermark(&mut self, topic: &str, end: i64) -> Result<(), BenchError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (error, offset) = self.offset(topic, LATEST)?;
            if error == 0 && offset == end {
                return Ok(());
            }
            if offset > end || Instant::now() > deadline {
                return Err(BenchError::new(format!(
                    "high watermark of {topic} is {offset}, expected {end} (error {error})"
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn version(key: ApiKey) -> i16 {
    match key {
        ApiKey::Produce => 9,
        ApiKey::Fetch | ApiKey::Metadata => 12,
        ApiKey::CreateTopics => 7,
        ApiKey::ListOffsets => 8,
        ApiKey::OffsetForLeaderEpoch => 4,
        _ => unreachable!("API not supported by this client"),
    }
}

fn leader_in(metadata: &MetadataResponse) -> Option<Leader> {
    let partition = metadata.topics.first()?.partitions.first()?;
    if partition.isr_nodes.len() < 2 {
        return None;
    }
    let broker = metadata.brokers.iter().find(|broker| broker.node_id == partition.leader_id)?;
    Some(Leader { node: broker.node_id, address: resolve_address(&broker.host, broker.port).ok()? })
}

/// Resolves a broker's host and port from a metadata response.
///
/// # Errors
/// Fails if the port is out of range or the host does not resolve.
pub fn resolve_address(host: &str, port: i32) -> Result<SocketAddr, BenchError> {
    let unresolved = || BenchError::new(format!("failed to resolve {host}:{port}"));
    let port = u16::try_from(port).map_err(|_| unresolved())?;
    (host, port).to_socket_addrs().map_err(|error| BenchError::with_context(host, error))?.next().ok_or_else(unresolved)
}
