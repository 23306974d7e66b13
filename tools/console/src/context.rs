//! Everything that a page knows about its request, its user and the cluster.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use sakia_admin::metadata::ClusterMetadata;
use sakia_admin::metrics::{BrokerMetrics, ClusterMetrics};
use sakia_admin::replicas::{ReplicaRequests, Replicas};
use sakia_io::sync::semaphore::Semaphore;
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, ResourceType};
use sakia_network::peer::PeerConnector;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_metrics::DescribeMetricsRequest;
use sakia_schemas::SchemaDecoder;
use serde::Serialize;

use crate::brokers::bootstrap::{BootstrapServers, NoBroker};
use crate::brokers::{Address, CALL_TIMEOUT, ConsoleRequest};
use crate::sampler::Histories;
use crate::user::User;
use crate::{BrokerError, ConsoleConfig, Level, PageError, join_all, metadata};

/// The longest time for which the metadata of a large cluster is reused.
const METADATA_LIFETIME_MAX: Duration = Duration::from_secs(5);

/// The estimated cost of reading a broker's configs, in the cache's unit of one partition.
const ENTRIES_PER_BROKER: usize = 10;

/// The maximum number of a page's own notices. Further ones are dropped.
const NOTICES_MAX: usize = 20;

/// The parts of the console that all pages share.
pub(crate) struct Services {
    pub(crate) config: ConsoleConfig,
    pub(crate) bootstrap: BootstrapServers,
    pub(crate) own_user: Rc<User>,
    pub(crate) histories: Histories,
    pub(crate) schemas: Option<Arc<SchemaDecoder>>,
    pub(crate) schema_lock: Rc<Semaphore>,
}

impl Services {
    pub(crate) fn new(config: ConsoleConfig, connector: PeerConnector) -> Self {
        Self {
            bootstrap: BootstrapServers::new(config.bootstrap_servers.clone()),
            own_user: Rc::new(User::new(None, connector)),
            histories: Histories::new(),
            schemas: config.schema_registry.clone().map(|registry| Arc::new(SchemaDecoder::new(registry))),
            schema_lock: Semaphore::new(1),
            config,
        }
    }
}

/// A banner at the top of a page.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Notice {
    level: Level,
    text: String,
}

pub(crate) struct PageContext {
    services: Rc<Services>,
    params: Vec<(String, String)>,
    user: Rc<User>,
    /// It is empty until it has been loaded.
    metadata: Rc<ClusterMetadata>,
    notices: RefCell<Vec<Notice>>,
    /// The brokers that have timed out or could not be reached. The page does not wait for them again.
    unresponsive: RefCell<BTreeMap<Address, BrokerError>>,
    /// The brokers whose data is missing from the page.
    reported: RefCell<BTreeMap<BrokerId, BrokerError>>,
}

/// The query string.
impl PageContext {
    pub(crate) fn new(services: Rc<Services>, user: Rc<User>, query: &str) -> Self {
        Self {
            params: form_urlencoded::parse(query.as_bytes()).into_owned().collect(),
            services,
            user,
            metadata: Rc::default(),
            notices: RefCell::default(),
            unresponsive: RefCell::default(),
            reported: RefCell::default(),
        }
    }

    pub(crate) fn params(&self) -> &[(String, String)] {
        &self.params
    }

    /// Returns the value of a parameter, unless it is absent or empty.
    pub(crate) fn param(&self, name: &str) -> Option<&str> {
        let value = self.params.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
        value.filter(|value| !value.is_empty())
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str, PageError> {
        self.param(name).ok_or_else(|| PageError::bad_parameter(name, "is required"))
    }

    pub(crate) fn parsed<T: FromStr>(&self, name: &str) -> Result<Option<T>, PageError> {
        let invalid = |_| PageError::bad_parameter(name, "has an invalid value");
        self.param(name).map(|value| value.trim().parse().map_err(invalid)).transpose()
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.param(name).is_some_and(|value| !matches!(value, "false" | "0"))
    }
}

/// The cluster and the user's permissions.
impl PageContext {
    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    pub(crate) fn user(&self) -> &User {
        &self.user
    }

    /// Returns what the user may see of the cluster.
    pub(crate) fn metadata(&self) -> &ClusterMetadata {
        &self.metadata
    }

    pub(crate) async fn load_metadata(&mut self) -> Result<(), NoBroker> {
        let bootstrap = &self.services.bootstrap;
        let read = bootstrap.on_any(async |address| {
            let metadata = metadata::read(self, address).await?;
            let entries = metadata.partitions().count() + metadata.brokers.len() * ENTRIES_PER_BROKER;
            Ok((metadata, entries))
        });
        let metadata = self.user.metadata.get(METADATA_LIFETIME_MAX, read).await?;
        bootstrap.update(&metadata);
        self.user.clients.retain(|address| bootstrap.contains(address));
        self.metadata = metadata;
        Ok(())
    }

    /// Uses the metadata that was last loaded for the user, however old it is. Returns whether there is any.
    pub(crate) fn use_latest_metadata(&mut self) -> bool {
        let Some(latest) = self.user.metadata.latest() else { return false };
        self.metadata = latest;
        true
    }

    /// Marks all brokers as unresponsive for the rest of this page, so that it shows no partition as healthy.
    pub(crate) fn mark_all_unresponsive(&mut self) {
        Rc::make_mut(&mut self.metadata).add_probes(&BTreeMap::new());
    }

    /// Fails without a permission, so that a page sends no request that brokers would log as a denial.
    pub(crate) fn require_on_cluster(&self, operation: AclOperation) -> Result<(), PageError> {
        if self.metadata.permissions.allow(operation) {
            Ok(())
        } else {
            Err(PageError::Forbidden { operation, resource_type: ResourceType::Cluster, name: CLUSTER_NAME.to_owned() })
        }
    }

    pub(crate) fn can_describe_cluster(&self) -> bool {
        self.require_describe_cluster().is_ok()
    }

    pub(crate) fn require_describe_cluster(&self) -> Result<(), PageError> {
        self.require_on_cluster(AclOperation::Describe)
    }
}

/// Requests to brokers, and notices.
impl PageContext {
    /// Sends a request with the credentials of the user, and waits for at most [`CALL_TIMEOUT`].
    pub(crate) async fn call<R: ConsoleRequest>(
        &self,
        broker: BrokerId,
        request: &R,
    ) -> Result<R::Response, BrokerError> {
        self.call_within(broker, request, CALL_TIMEOUT).await
    }

    /// Like [`Self::call`], for a request that may be slow, such as a read from tiered storage.
    pub(crate) async fn call_within<R: ConsoleRequest>(
        &self,
        broker: BrokerId,
        request: &R,
        limit: Duration,
    ) -> Result<R::Response, BrokerError> {
        self.call_in(&self.metadata, broker, request, limit).await
    }

    /// Like [`Self::call_within`], while the metadata is being loaded.
    pub(crate) async fn call_in<R: ConsoleRequest>(
        &self,
        metadata: &ClusterMetadata,
        broker: BrokerId,
        request: &R,
        limit: Duration,
    ) -> Result<R::Response, BrokerError> {
        match metadata.brokers.get(&broker) {
            None => Err(BrokerError::NotRegistered),
            Some(broker) if broker.is_fenced => Err(BrokerError::Fenced),
            Some(broker) => self.call_at(&(broker.host.clone(), broker.port), request, limit).await,
        }
    }

    pub(crate) async fn call_at<R: ConsoleRequest>(
        &self,
        address: &Address,
        request: &R,
        limit: Duration,
    ) -> Result<R::Response, BrokerError> {
        if let Some(error) = self.unresponsive.borrow().get(address) {
            return Err(error.clone());
        }
        let result = self.user.clients.call(address, request, limit).await;
        if let Err(error @ (BrokerError::TimedOut(_) | BrokerError::Unreachable(_))) = &result {
            self.unresponsive.borrow_mut().insert(address.clone(), error.clone());
        }
        result
    }

    /// Sends the requests concurrently. Returns the responses in the same order, and reports the brokers that fail.
    pub(crate) async fn call_each<R: ConsoleRequest>(
        &self,
        requests: Vec<(BrokerId, R)>,
    ) -> Vec<(BrokerId, R::Response)> {
        let calls = requests.iter().map(|(broker, request)| self.call_or_report(*broker, request));
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Like [`Self::call_each`], with the same request for all registered brokers. Fenced ones are only reported.
    pub(crate) async fn call_all<R: ConsoleRequest>(&self, request: &R) -> Vec<(BrokerId, R::Response)> {
        let calls = self.metadata.brokers.keys().map(|broker| self.call_or_report(*broker, request));
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Sends a request that every broker can serve to one after another, until one responds.
    pub(crate) async fn call_any<R: ConsoleRequest>(&self, request: &R) -> Result<R::Response, PageError> {
        let call = async |address: &Address| self.call_at(address, request, CALL_TIMEOUT).await;
        self.services.bootstrap.on_any(call).await.map_err(|error| PageError::Unavailable(error.to_string()))
    }

    pub(crate) async fn call_or_report<R: ConsoleRequest>(
        &self,
        broker: BrokerId,
        request: &R,
    ) -> Option<(BrokerId, R::Response)> {
        let response = self.call(broker, request).await.inspect_err(|error| self.report(broker, error));
        Some((broker, response.ok()?))
    }

    pub(crate) async fn describe_replicas(&self, requests: ReplicaRequests<'_>) -> Replicas {
        Replicas::new(self.call_each(requests.into_requests()).await)
    }

    /// Asks one broker, or all for `None`, for the metrics whose names begin with one of `prefixes`, and passes on each
    /// page as it arrives. The user needs Describe on the cluster.
    pub(crate) async fn for_each_page(
        &self,
        only: Option<BrokerId>,
        prefixes: &[&str],
        accept: impl AsyncFn(BrokerId, String),
    ) {
        let name_prefixes = Some(prefixes.iter().map(|prefix| (*prefix).to_owned()).collect());
        let request = DescribeMetricsRequest { name_prefixes };
        let brokers = self.metadata.brokers.keys().copied().filter(|id| only.is_none_or(|only| only == *id));
        let calls = brokers.map(async |id| {
            let Some((_, response)) = self.call_or_report(id, &request).await else { return };
            match ErrorCode::from_wire(response.error_code) {
                ErrorCode::None => accept(id, String::from_utf8_lossy(&response.page).into_owned()).await,
                error => self.notice(Level::Warning, format!("Broker {id} did not return its metrics: {error}.")),
            }
        });
        join_all(calls).await;
    }

    /// Returns the pages of [`Self::for_each_page`], each with the history of its broker.
    pub(crate) async fn metrics(&self, only: Option<BrokerId>, prefixes: &[&str], history: Duration) -> ClusterMetrics {
        let pages = RefCell::new(BTreeMap::new());
        self.for_each_page(only, prefixes, async |id, page| drop(pages.borrow_mut().insert(id, page))).await;
        let pages = pages.into_inner();
        let asked = self.metadata.brokers.keys().copied().filter(|id| only.is_none_or(|only| only == *id));
        let missing = asked.filter(|id| !pages.contains_key(id)).collect();
        let histories = &self.services.histories;
        // A broker's response shows that the user may read metrics, and so also the past ones of the others.
        let ended =
            if only.is_none() && !pages.is_empty() { histories.ended(|id| pages.contains_key(id)) } else { Vec::new() };
        let with_history = |(id, page)| BrokerMetrics { history: histories.of_broker(id), id: id.get(), page };
        ClusterMetrics::new(pages.into_iter().map(with_history).collect(), missing, history).with_ended(ended)
    }

    /// Tells the user that the data of a broker is missing. Only the first error of each broker is shown.
    pub(crate) fn report(&self, broker: BrokerId, error: &BrokerError) {
        self.reported.borrow_mut().entry(broker).or_insert_with(|| error.clone());
    }

    pub(crate) fn missing_brokers(&self) -> Vec<BrokerId> {
        self.reported.borrow().keys().copied().collect()
    }

    /// Adds a banner to the page, unless it has the same one already.
    pub(crate) fn notice(&self, level: Level, text: impl Into<String>) {
        let notice = Notice { level, text: text.into() };
        let mut notices = self.notices.borrow_mut();
        if notices.len() < NOTICES_MAX && !notices.contains(&notice) {
            notices.push(notice);
        }
    }

    /// Returns the banners of the page. Brokers that are missing for the same reason share one.
    pub(crate) fn notices(&self) -> Vec<Notice> {
        let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (broker, error) in self.reported.borrow().iter() {
            by_reason.entry(error.to_string()).or_default().push(broker.to_string());
        }
        let missing = by_reason.into_iter().map(|(reason, ids)| {
            let noun = if ids.len() == 1 { "broker" } else { "brokers" };
            Notice { level: Level::Warning, text: format!("Data from {noun} {} is missing: {reason}.", ids.join(", ")) }
        });
        missing.chain(self.notices.borrow().iter().cloned()).collect()
    }
}

#[cfg(test)]
impl PageContext {
    /// Returns the context of a query to a console without brokers.
    pub(crate) fn for_query(query: &str) -> Self {
        let world = sakia_io::sim::World::new(1);
        let services = async { Services::new(crate::config::tests::read("").unwrap(), PeerConnector::default()) };
        let services = Rc::new(world.block_on(&world.machine("console"), CALL_TIMEOUT, services).unwrap());
        Self::new(services.clone(), services.own_user.clone(), query)
    }
}
