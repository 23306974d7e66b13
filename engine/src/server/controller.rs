//! The thread of a controller process.

use std::cell::RefCell;
use std::rc::Rc;

use sakia_controller::Controller;
use sakia_controller::server::ControllerProcess;
use sakia_io::{Signal, TaskPriority, spawn};
use sakia_log::checkpoint::LogDirRole;

use super::{log_dir, log_dir_identity};
use crate::server::error::ServerError;
use crate::server::http::StatusPage;
use crate::server::{ControllerStart, serve_http};

/// Runs the controller until `stop` is raised or a fatal error occurs.
pub(super) async fn run_controller(start: ControllerStart, stop: Signal) -> Result<(), ServerError> {
    let path = &start.config.log_dirs[0];
    let identity = log_dir_identity::check(path, start.config.node_id, LogDirRole::Controller).await?;
    let _lock = log_dir::lock(path).await?;
    let running_controller: Rc<RefCell<Option<Controller>>> = Rc::default();
    if let Some((host, port)) = start.config.http_address.clone() {
        let status: Rc<dyn Fn() -> StatusPage> = {
            let (config, running_controller) = (start.config.clone(), running_controller.clone());
            Rc::new(move || StatusPage::for_controller(&config, running_controller.borrow().as_ref()))
        };
        serve_http(&host, port, start.registry.clone(), status)?;
    }
    if identity.is_none() {
        spawn(
            TaskPriority::Background,
            log_dir_identity::write_controller_identity(start.config.clone(), running_controller.clone()),
        )
        .detach();
    }
    sakia_controller::server::run(ControllerProcess {
        config: start.config,
        registry: start.registry,
        running_controller,
        stop,
    })
    .await
    .map_err(ServerError::Controller)
}
