//! A broker for unit tests that sends scripted responses.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::ApiKey;
use sakia_protocol::codec::{Decode, Encode, Reader};
use sakia_protocol::header::{RequestHeader, encode_response};
use sakia_protocol::messages::api_versions::{ApiVersion, ApiVersionsResponse};
use sakia_protocol::messages::metadata::{
    MetadataResponse, MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};

use crate::{Bootstrap, BrokerAddress, Client, ClusterClient, Connector};

type Responder = Box<dyn FnOnce(&RequestHeader<'_>, &mut Reader<'_>) -> Option<Bytes> + Send>;

/// Responds to ApiVersions by itself, and to all other requests in the order of the calls to `expect`.
pub(crate) struct TestBroker {
    address: BrokerAddress,
    script: Arc<Mutex<VecDeque<Responder>>>,
}

impl TestBroker {
    pub(crate) const ID: i32 = 1;

    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let broker = Self { address: listener.local_addr().unwrap().into(), script: Arc::default() };
        let script = Arc::clone(&broker.script);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let script = Arc::clone(&script);
                thread::spawn(move || serve(stream.unwrap(), &script));
            }
        });
        broker
    }

    pub(crate) fn expect(&self, api: ApiKey, response: impl Encode + Send + 'static) {
        self.script.lock().unwrap().push_back(Box::new(move |header: &RequestHeader<'_>, _: &mut Reader<'_>| {
            assert_eq!(header.api_key, api);
            Some(encode_response(api, header.api_version, header.correlation_id, &response).unwrap())
        }));
    }

    /// Expects a request and returns a channel that receives it. Without a response, the connection is closed.
    pub(crate) fn capture<R: Decode + Send + 'static>(
        &self,
        api: ApiKey,
        response: Option<impl Encode + Send + 'static>,
    ) -> Receiver<R> {
        let (sender, receiver) = mpsc::channel();
        self.script.lock().unwrap().push_back(Box::new(move |header: &RequestHeader<'_>, body: &mut Reader<'_>| {
            assert_eq!(header.api_key, api);
            let _ = sender.send(R::decode(body, header.api_version).unwrap());
            response.map(|response| encode_response(api, header.api_version, header.correlation_id, &response).unwrap())
        }));
        receiver
    }

    /// Connects a client that retries for `retry_timeout`.
    pub(crate) fn cluster(&self, retry_timeout: Duration) -> ClusterClient {
        let bootstrap = Bootstrap { addresses: vec![self.address.clone()], connector: Connector::default() };
        ClusterClient::connect(&bootstrap, retry_timeout).unwrap()
    }

    /// Returns metadata in which this broker leads all partitions of the topic `t`.
    pub(crate) fn topic_metadata(&self, partitions: i32) -> MetadataResponse {
        let partition =
            |partition_index| MetadataResponsePartition { partition_index, leader_id: Self::ID, ..Default::default() };
        let partitions = (0..partitions).map(partition).collect();
        let topic = MetadataResponseTopic { name: Some("t".to_owned()), partitions, ..Default::default() };
        MetadataResponse { topics: vec![topic], ..self.metadata() }
    }

    pub(crate) fn connect(&self) -> Client {
        Connector::default().connect(&self.address).unwrap()
    }

    /// Returns metadata that lists this broker as the only broker and as the controller.
    pub(crate) fn metadata(&self) -> MetadataResponse {
        let host = self.address.host().to_owned();
        let port = self.address.port().into();
        let brokers = vec![MetadataResponseBroker { node_id: Self::ID, host, port, rack: None }];
        MetadataResponse { brokers, controller_id: Self::ID, ..Default::default() }
    }
}

fn serve(mut stream: TcpStream, script: &Mutex<VecDeque<Responder>>) {
    let mut prefix = [0; 4];
    while stream.read_exact(&mut prefix).is_ok() {
        let mut frame = vec![0; sakia_protocol::client::response_length(prefix).unwrap()];
        stream.read_exact(&mut frame).unwrap();
        let frame = Bytes::from(frame);
        let mut reader = Reader::new(&frame);
        let header = RequestHeader::decode(&mut reader).unwrap();
        let response = if header.api_key == ApiKey::ApiVersions {
            let api_keys = (0..64).map(|api_key| ApiVersion { api_key, min_version: 0, max_version: 7 }).collect();
            let versions = ApiVersionsResponse { api_keys, ..Default::default() };
            encode_response(header.api_key, header.api_version, header.correlation_id, &versions).unwrap()
        } else {
            let responder = script.lock().unwrap().pop_front().expect("the test expects a request");
            let Some(response) = responder(&header, &mut reader) else { return };
            response
        };
        stream.write_all(&response).unwrap();
    }
}
