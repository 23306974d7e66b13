//! A process that is both a broker and a controller.
//!
//! The controller has a thread of its own, and the broker reaches it through the network like any other controller. It
//! starts once the log directories are locked, and stops after the broker, whose controlled shutdown needs it.

use std::rc::Rc;

use sakia_controller::FoundingCheck;
use sakia_io::{ShardMain, ShardSpec, Signal, oneshot, timeout};
use sakia_network::node_security::NodeSecurity;
use sakia_replica::cluster::stores::{MonitoredStore, OwnerSearch};
use tracing::{error, warn};

use super::broker::{OpenedNode, run_on_log_dirs};
use super::controller::{self, MetadataDir};
use super::error::ServerError;
use super::status::BrokerStatus;
use super::threads;
use super::{BrokerStart, ControllerStart, Process, SHUTDOWN_TIMEOUT, log_dirs, start_monitoring};

/// Runs both roles until the process is stopped or either has a fatal error.
pub(super) async fn run_combined(
    broker: BrokerStart,
    controller: ControllerStart,
    process: Process,
) -> Result<(), ServerError> {
    let config = broker.config.clone();
    let failure = Signal::new();
    let security = NodeSecurity::load(&config.security, &broker.registry).await?;
    let status = BrokerStatus::new(&config);
    start_monitoring(&config, &security, broker.registry.clone(), status.clone())?;
    super::version_check::check(&config).await?;
    let mut metadata_dir = MetadataDir::check(&config).await?;
    let shared_index = config.log_dirs.iter().position(|path| *path == config.metadata_log_dir);
    let _own_lock = match shared_index {
        Some(_) => None,
        None => Some(super::log_dir::lock(&config.metadata_log_dir).await?),
    };
    let log_dirs = log_dirs::open(&config, failure.clone()).await?;
    // This reference keeps a shared directory locked from the end of the broker until the controller has stopped.
    let shared = log_dirs.locked.iter().find(|log_dir| Some(log_dir.index) == shared_index).cloned();
    match &shared {
        Some(log_dir) => metadata_dir.share_with_broker(log_dir.state().at_startup.directory_id),
        None if shared_index.is_some() => {
            return Err(ServerError::MetadataLogDirFailed { path: config.metadata_log_dir.clone() });
        }
        None => {}
    }

    let stop_controller = Signal::new();
    let (reply, has_stopped_cleanly) = oneshot();
    let spawner = controller.spawner.clone();
    let stopping = stop_controller.clone();
    let failed = failure.clone();
    let credentials = security.clone();
    let founding_check = founding_check(&broker);
    let main: ShardMain = Box::new(move || {
        Box::pin(async move {
            let check = founding_check();
            let result =
                controller::run_in_dir(controller, credentials, metadata_dir, check, Rc::default(), stopping).await;
            if let Err(error) = &result {
                error!("{error}");
                failed.raise();
            }
            // The control thread stops waiting after a timeout.
            let _ = reply.send(result.is_ok());
        })
    });
    threads::start(&*spawner, &process.threads, ShardSpec { name: "controller".to_owned(), cpu: None }, main)?;

    let node = OpenedNode { security, status, log_dirs, failure };
    let result = run_on_log_dirs(broker, node, process).await;
    stop_controller.raise();
    match timeout(SHUTDOWN_TIMEOUT, has_stopped_cleanly).await {
        Ok(Some(true)) => result,
        Ok(_) => result.and(Err(ServerError::Fatal)),
        Err(_) => {
            warn!("timed out waiting for the controller to stop");
            result
        }
    }
}

/// Returns a function that creates, on the controller's thread, the check that the broker's stores have no owner yet.
fn founding_check(broker: &BrokerStart) -> impl FnOnce() -> FoundingCheck + Send + use<> {
    let config = broker.config.clone();
    let wal = broker.store.clone();
    let prefix = broker.prefix.clone();
    let tier = broker.tier.clone();
    move || -> FoundingCheck {
        Box::pin(async move {
            let mut stores = wal.map_or_else(Vec::new, |open| MonitoredStore::wal(&config, &open(), &prefix));
            stores.extend(tier.map(|tier| MonitoredStore::tiered(&config, &*(tier.open)(), &tier.prefix)));
            let search = OwnerSearch::new(stores.into_iter().map(Rc::new).collect(), &config);
            while !search.try_confirm_unused(None).await? {}
            Ok(())
        })
    }
}
