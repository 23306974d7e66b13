//! `sakia cluster quorum`: shows the controller quorum, and adds and removes voters (KIP-853).

use std::collections::BTreeMap;

use clap::Subcommand;
use sakia_admin::health::quorum_request;
use sakia_client::{BrokerAddress, Client, ClientError, check};
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::add_raft_voter::{AddRaftVoterRequest, VoterListener};
use sakia_protocol::messages::describe_quorum::{Listener, PartitionResult, ReplicaState};
use sakia_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, row, table};
use crate::prompt::ConfirmArgs;

/// How long the controller may take to add a voter.
const ADD_TIMEOUT_MS: i32 = 8_000;

const DESCRIBE_EXAMPLES: &str = "\
Examples:
  # Show the active controller and the lag of the others.
  sakia cluster quorum describe";

const ADD_EXAMPLES: &str = "\
Examples:
  # Let controller 4 vote, after it has started as an observer.
  sakia cluster quorum add 4";

const REMOVE_EXAMPLES: &str = "\
Examples:
  # Remove controller 3 before you retire or replace it.
  sakia cluster quorum remove 3";

#[derive(Subcommand)]
pub enum QuorumCommand {
    /// Show the voters and observers, and how far each is behind the leader
    #[command(after_help = DESCRIBE_EXAMPLES)]
    Describe {
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Make a controller that runs as an observer a voter
    #[command(after_help = ADD_EXAMPLES)]
    Add {
        /// The controller's node.id
        id: i32,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Remove a controller from the voters
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove {
        /// The controller's node.id
        id: i32,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

pub(super) fn run(command: &QuorumCommand) -> Result<(), CliError> {
    let (QuorumCommand::Describe { connection }
    | QuorumCommand::Add { connection, .. }
    | QuorumCommand::Remove { connection, .. }) = command;
    let mut client = connection.connect()?;
    let quorum = Quorum::describe(&mut client)?;
    let format = connection.output.format();
    match *command {
        QuorumCommand::Describe { .. } => {
            let (value, rows) = quorum.to_json_and_rows();
            let header = ["node", "role", "address", "directory", "lag"];
            print(format, &value, || table(&header, rows))
        }
        QuorumCommand::Add { id, .. } => {
            add(&mut client, &quorum, id)?;
            print(format, &json!({ "id": id, "voter": true }), || format!("controller {id} is now a voter\n"))
        }
        QuorumCommand::Remove { id, confirm, .. } => {
            remove(&mut client, &quorum, id, confirm)?;
            print(format, &json!({ "id": id, "voter": false }), || format!("controller {id} is no longer a voter\n"))
        }
    }
}

fn add(client: &mut Client, quorum: &Quorum, id: i32) -> Result<(), CliError> {
    let mut replicas = quorum.state.observers.iter().chain(&quorum.state.current_voters);
    let (Some(replica), Some(listener)) = (replicas.find(|it| it.replica_id == id), quorum.listeners.get(&id)) else {
        return Err(CliError::failed(format!(
            "controller {id} is not an observer; start it with controller.quorum.bootstrap.servers set to the voters. \
             If it was started or removed just now, try again in a few seconds"
        )));
    };
    let Listener { name, host, port } = listener.clone();
    let response = client.call(&AddRaftVoterRequest {
        timeout_ms: ADD_TIMEOUT_MS,
        voter_id: id,
        voter_directory_id: replica.replica_directory_id,
        listeners: vec![VoterListener { name, host, port }],
        ..Default::default()
    })?;
    Ok(check(response.error_code, &format!("controller {id}"), response.error_message.as_deref())?)
}

fn remove(client: &mut Client, quorum: &Quorum, id: i32, confirm: ConfirmArgs) -> Result<(), CliError> {
    let voter = quorum.state.current_voters.iter().find(|it| it.replica_id == id);
    let voter = voter.ok_or_else(|| CliError::failed(format!("controller {id} is not a voter")))?;
    let voters = quorum.state.current_voters.len();
    confirm.confirm(&format!("Remove controller {id} from the quorum of {voters} voters?"))?;
    let request =
        RemoveRaftVoterRequest { cluster_id: None, voter_id: id, voter_directory_id: voter.replica_directory_id };
    let response = client.call(&request)?;
    Ok(check(response.error_code, &format!("controller {id}"), response.error_message.as_deref())?)
}

/// The active controller's view of the quorum.
pub(crate) struct Quorum {
    pub(crate) state: PartitionResult,
    /// The listener of each controller. Brokers have none.
    listeners: BTreeMap<i32, Listener>,
}

impl Quorum {
    pub(crate) fn describe(client: &mut Client) -> Result<Self, ClientError> {
        let response = client.call(&quorum_request())?;
        check(response.error_code, "controller quorum", response.error_message.as_deref())?;
        let state = response.topics.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default();
        check(state.error_code, "controller quorum", state.error_message.as_deref())?;
        let nodes = response.nodes.into_iter();
        let listeners = nodes.filter_map(|node| Some((node.node_id, node.listeners.into_iter().next()?))).collect();
        Ok(Self { state, listeners })
    }

    /// Connects to the active controller with the credentials of `client`, which its listener may not accept.
    pub(crate) fn connect_to_leader(&self, client: &Client) -> Result<Client, ClientError> {
        let id = self.state.leader_id;
        let unknown = || ClientError::InvalidResponse(format!("the address of controller {id} is unknown"));
        let Listener { host, port, .. } = self.listeners.get(&id).ok_or_else(unknown)?;
        client.connect_to(&BrokerAddress::advertised(id, host, i32::from(*port))?)
    }

    pub(super) fn to_json_and_rows(&self) -> (Value, Vec<Vec<String>>) {
        let PartitionResult { leader_id, leader_epoch, high_watermark, current_voters, observers, .. } = &self.state;
        let voters = current_voters.iter().map(|it| (it, if it.replica_id == *leader_id { "leader" } else { "voter" }));
        let role = |it: &ReplicaState| if self.listeners.contains_key(&it.replica_id) { "observer" } else { "broker" };
        let mut rows = Vec::new();
        let mut nodes = Vec::new();
        for (replica, role) in voters.chain(observers.iter().map(|it| (it, role(it)))) {
            let id = replica.replica_id;
            let address = self.listeners.get(&id).map(|listener| format!("{}:{}", listener.host, listener.port));
            let directory = Some(replica.replica_directory_id).filter(|id| *id != Uuid::ZERO).map(|id| id.to_string());
            let lag = (replica.log_end_offset >= 0).then(|| (high_watermark - replica.log_end_offset).max(0));
            rows.push(row([&id, &role, &or_none(address.as_deref()), &or_none(directory.as_deref()), &or_none(lag)]));
            nodes.push(json!({ "id": id, "role": role, "address": address, "directory_id": directory, "lag": lag }));
        }
        let value =
            json!({ "leader": leader_id, "epoch": leader_epoch, "high_watermark": high_watermark, "nodes": nodes });
        (value, rows)
    }
}
