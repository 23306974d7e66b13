//! Reads the configs and the metrics of all voters for a client, which usually cannot reach the controller listener.
//!
//! The voters come from this broker's metadata, so the request works while no controller is active.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::join::join_all;
use sakia_io::{OneshotSender, TaskPriority, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_controllers::{DescribeControllersRequest, DescribedController};

use super::context::ClusterContext;

/// It is shorter than the shortest timeout of the tools, so that a hung controller does not hide the others.
const TIMEOUT: Duration = Duration::from_millis(800);

pub(super) fn start(context: Rc<ClusterContext>, reply: OneshotSender<Vec<DescribedController>>) {
    spawn(TaskPriority::Background, async move {
        let voters = context.image.borrow().voters.clone();
        let described = voters.iter().map(async |(id, voter)| {
            let response = context.controller.call_voter(voter, &DescribeControllersRequest {}, 0, TIMEOUT).await;
            match response {
                Ok(mut response) => match response.controllers.pop() {
                    Some(described) => described,
                    None => failure(*id, ErrorCode::from_wire(response.error_code).to_string()),
                },
                Err(error) => failure(*id, error.to_string()),
            }
        });
        let _ = reply.send(join_all(described).await);
    })
    .detach();
}

fn failure(id: BrokerId, message: String) -> DescribedController {
    DescribedController { node_id: id.get(), error_message: Some(message), ..Default::default() }
}
