//! The thread of a controller process.

use std::cell::RefCell;
use std::rc::Rc;

use sakia_controller::Controller;
use sakia_controller::server::ControllerProcess;
use sakia_io::{Class, Signal, spawn};
use sakia_log::checkpoint::FolderRole;

use super::{log_dir, log_dir_identity};
use crate::server::error::ServerError;
use crate::server::http::StatusPage;
use crate::server::{ControllerStart, serve_http};

/// Runs the controller until `stop` is raised or a fatal error occurs.
pub(super) async fn run_controller(start: ControllerStart, stop: Signal) -> Result<(), ServerError> {
    let identity = log_dir_identity::check(&start.settings, FolderRole::Controller).await?;
    let _lock = log_dir::lock(&start.settings.folder).await?;
    let opened: Rc<RefCell<Option<Controller>>> = Rc::default();
    if let Some((host, port)) = start.settings.http.clone() {
        let status: Rc<dyn Fn() -> StatusPage> = {
            let (settings, opened) = (start.settings.clone(), opened.clone());
            Rc::new(move || StatusPage::of_controller(&settings, opened.borrow().as_ref()))
        };
        serve_http(&host, port, start.registry.clone(), status)?;
    }
    if identity.is_none() {
        spawn(Class::Background, log_dir_identity::write_controller_identity(start.settings.clone(), opened.clone()))
            .detach();
    }
    sakia_controller::server::run(ControllerProcess {
        settings: start.settings,
        registry: start.registry,
        opened,
        stop,
    })
    .await
    .map_err(ServerError::Controller)
}
