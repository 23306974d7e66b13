//! The services and per-shard state that request handlers share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use sakia_io::sync::semaphore::Semaphore;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_network::access_control::AccessControl;
use sakia_network::connection::Request;
use sakia_network::offload::Offload;
use sakia_network::remote_read_throttle::RemoteReadThrottle;
use sakia_network::response_memory::ResponseMemory;
use sakia_protocol::produce_view::ProduceView;
use sakia_replica::coordinators::group::GroupRuntime;
use sakia_replica::coordinators::lag_client::LagClient;
use sakia_replica::coordinators::share::{ShareRuntime, ShareStateClient};
use sakia_replica::coordinators::transaction::{TransactionClient, TransactionRuntime};
use sakia_replica::fetch_session::{FetchSessionCache, ReplicaSessionRegistry};
use sakia_replica::partition::messages::RemoteClient;
use sakia_replica::replica_manager::ReplicaManager;
use sakia_replica::share_fetch::ShareFetchManager;
use sakia_security::quota::QuotaManager;
use sakia_tiered::TieredStorage;
use sakia_wal::relay::Relay;

use super::client_zone::ZoneResolver;
use super::fetch::CONSUMER_RESPONSE_BYTES_PER_SHARD_MIN;
use super::metering::ClientMeter;
use super::metrics::ApiMetrics;
use super::produce_validation::ValidationResources;
use crate::quota::ConnectionThrottle;
use sakia_config::BrokerConfig;

/// The parts of a shard that serve share groups.
#[derive(Clone)]
pub struct ShareServices {
    pub coordinators: Rc<ShareRuntime>,
    pub state: Rc<ShareStateClient>,
    pub leaders: Rc<ShareFetchManager>,
    pub lags: Rc<LagClient>,
}

/// The services and state available to a request handler. There is one context per shard.
pub struct ApiContext {
    pub(super) config: Arc<BrokerConfig>,
    pub(super) access_control: AccessControl,
    pub(super) replicas: Rc<ReplicaManager>,
    pub(super) groups: Rc<GroupRuntime>,
    pub(super) shares: ShareServices,
    pub(super) transactions: Rc<TransactionRuntime>,
    pub(super) txn_client: TransactionClient,
    /// Matches the patterns of ListTransactions, so that the blocking calls of other APIs never queue behind them.
    pub(super) pattern_matching: Offload,
    pub(super) zones: ZoneResolver,
    pub(super) relay: Rc<Relay>,

    pub(super) metrics: Arc<ApiMetrics>,
    pub(super) meter: ClientMeter,
    pub(super) fetch_sessions: RefCell<FetchSessionCache>,
    pub(super) replica_sessions: RefCell<ReplicaSessionRegistry>,
    pub(super) quotas: Arc<QuotaManager>,
    pub(super) has_tiered_storage: bool,
    /// Delays responses served from an object store while the shard handles produce or replication traffic.
    pub(super) remote_read_throttle: Rc<RemoteReadThrottle>,
    /// Orders the sends to consumers that are behind the tail.
    pub(super) catch_up_turn: Rc<Semaphore>,
    /// Bounds this shard's fetch responses to consumers, while they are being read or sent.
    ///
    /// Kafka needs no such budget because it sends from the page cache. Grants shrink as the budget runs low. When it
    /// is exhausted, a fetch waits up to its `max_wait_ms` and then returns a single batch, so that slow clients cannot
    /// starve healthy ones.
    pub(super) response_memory: Rc<ResponseMemory>,
    pub(super) validation: ValidationResources,
    /// An empty view whose allocations the next produce request reuses.
    pub(super) spare_produce_view: Cell<ProduceView>,
}

impl ApiContext {
    /// Returns a shard's share of the memory for responses to consumers.
    pub fn new_response_memory(replicas: &ReplicaManager, metrics: &ApiMetrics) -> Rc<ResponseMemory> {
        let bytes = replicas.config.memory.response_bytes / replicas.placement.shard_count();
        ResponseMemory::new(bytes.max(CONSUMER_RESPONSE_BYTES_PER_SHARD_MIN), metrics.response_bytes.clone())
    }

    pub fn new(
        replicas: Rc<ReplicaManager>,
        (groups, shares, transactions): (Rc<GroupRuntime>, ShareServices, Rc<TransactionRuntime>),
        metrics: Arc<ApiMetrics>,
        response_memory: Rc<ResponseMemory>,
        quotas: Arc<QuotaManager>,
        tiered: Option<&TieredStorage>,
        relay: Rc<Relay>,
    ) -> Self {
        let session_bytes = replicas.config.memory.client_state_bytes / 4;
        let slots = replicas.config.fetch_session_cache_slots;
        let fetch_sessions = FetchSessionCache::new(
            slots,
            session_bytes,
            replicas.id,
            replicas.placement.shard_count(),
            &metrics.fetch_sessions,
        );
        Self {
            config: replicas.config.clone(),
            access_control: AccessControl::with_counters(
                replicas.config.security.authorizer.as_ref(),
                metrics.authorization_denials.clone(),
            ),
            txn_client: TransactionClient::new(replicas.clone()),
            pattern_matching: Offload::default(),
            zones: ZoneResolver::new(replicas.clone()),
            meter: ClientMeter::new(&replicas, &metrics),
            response_memory,
            replicas,
            relay,
            groups,
            shares,
            transactions,
            metrics,
            fetch_sessions: RefCell::new(fetch_sessions),
            replica_sessions: RefCell::default(),
            quotas,
            has_tiered_storage: tiered.is_some(),
            remote_read_throttle: tiered.map(TieredStorage::throttle).unwrap_or_default(),
            catch_up_turn: Semaphore::new(1),
            validation: ValidationResources::new(),
            spare_produce_view: Cell::default(),
        }
    }

    /// Returns the client to which a request's reads from tiered storage are charged, or `None` without tiered storage.
    pub(super) fn remote_client(&self, throttle: &ConnectionThrottle, request: &Request) -> Option<Arc<RemoteClient>> {
        self.has_tiered_storage.then(|| throttle.remote_client(&self.quotas, &self.replicas, request))
    }

    /// Checks an operation that `request` asks for, on behalf of a handler that brokers share with controllers.
    pub(super) fn authorize(&self, request: &Request, operation: AclOperation, kind: ResourceType, name: &str) -> bool {
        self.replicas
            .with_image(|image| self.access_control.access(&image.acls, request).authorize(operation, kind, name))
    }

    /// Publishes the counts that the handlers have collected since the previous call.
    pub(crate) async fn publish_metrics(&self) {
        self.meter.publish().await;
    }

    pub(crate) fn fetch_session_bytes_in_use(&self) -> usize {
        self.fetch_sessions.borrow().bytes_in_use()
    }

    /// Returns the number of bytes that this shard's fetch responses have reserved.
    pub(crate) fn response_bytes_in_use(&self) -> usize {
        self.response_memory.semaphore.acquired()
    }
}
