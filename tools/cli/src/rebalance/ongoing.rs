//! `sakia cluster reassignments`: lists and cancels the reassignments in progress, whichever tool has started them.

use clap::Args;
use sakia_admin::format::quantity;
use sakia_client::{NewReassignment, OngoingReassignment};
use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_protocol::api::error::ErrorCode;
use serde_json::{Value, json};

use super::report::internal_note;
use super::session::Session;
use super::throttle;
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::internal::InternalArgs;
use crate::output::{list, print, row, table};
use crate::position::PartitionArgs;
use crate::prompt::ConfirmArgs;

#[derive(Args)]
#[command(after_help = "\
Examples:
  # Show the replicas that are being added and removed.
  sakia cluster reassignments
  # Return the partitions of a topic to their original replicas.
  sakia cluster reassignments orders --cancel")]
pub struct ReassignmentsArgs {
    /// Topic name [default: all topics]
    topic: Option<String>,
    #[command(flatten)]
    partitions: PartitionArgs,
    /// Cancel the reassignments, and remove their throttles
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    internal: InternalArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) fn reassignment_json(it: &OngoingReassignment) -> Value {
    json!({
        "topic": it.topic,
        "partition": it.partition,
        "replicas": it.replicas,
        "adding": it.adding,
        "removing": it.removing,
    })
}

pub(crate) fn reassignments(args: &ReassignmentsArgs) -> Result<(), CliError> {
    let mut session = Session::connect(&args.connection)?;
    let mut selected = read(&mut session)?;
    selected.retain(|it| args.topic.as_ref().is_none_or(|topic| *topic == it.topic));
    selected.retain(|it| args.partitions.contains(it.partition));
    let (shown, hidden): (Vec<_>, Vec<_>) =
        selected.iter().partition(|it| args.topic.is_some() || args.internal.shows(&it.topic));
    let rows = shown.iter().map(|it| {
        row([&format!("{}-{}", it.topic, it.partition), &list(&it.replicas), &list(&it.adding), &list(&it.removing)])
    });
    let mut text = if selected.is_empty() {
        "no reassignment is in progress\n".to_owned()
    } else {
        table(&["partition", "replicas", "adding", "removing"], rows) + &internal_note(hidden.len())
    };
    if args.cancel && !selected.is_empty() {
        let count = quantity(selected.len(), "reassignment");
        if !args.confirm.is_confirmed() {
            eprint!("{text}");
            args.confirm.confirm(&format!("Cancel {count}?"))?;
        }
        cancel(&mut session, &selected)?;
        text = format!("cancelled {count}\n");
    }
    let value = json!({
        "reassignments": shown.into_iter().map(reassignment_json).collect::<Value>(),
        "internal_reassignments": hidden.len(),
        "cancelled": args.cancel,
    });
    print(args.connection.output.format(), &value, || text)
}

/// Returns the reassignments in progress, apart from those that the controller makes in the WAL metadata topic.
fn read(session: &mut Session) -> Result<Vec<OngoingReassignment>, CliError> {
    let mut ongoing = session.run(|client| client.list_partition_reassignments())?;
    ongoing.retain(|it| it.topic != WAL_METADATA_TOPIC);
    ongoing.sort_by(|one, other| (&one.topic, one.partition).cmp(&(&other.topic, other.partition)));
    Ok(ongoing)
}

/// Cancels the reassignments, and removes the throttles that no other reassignment needs.
fn cancel(session: &mut Session, selected: &[OngoingReassignment]) -> Result<(), CliError> {
    let request =
        |it: &OngoingReassignment| NewReassignment { topic: it.topic.clone(), partition: it.partition, replicas: None };
    let requests: Vec<_> = selected.iter().map(request).collect();
    let results = session.run(|client| client.alter_partition_reassignments(&requests))?;
    let remaining = read(session)?;
    let topics = selected.iter().map(|it| it.topic.as_str());
    throttle::remove_replicas(session, topics.filter(|topic| remaining.iter().all(|it| it.topic != *topic)))?;
    if remaining.is_empty() {
        throttle::set_rate(session, None)?;
    }
    // A reassignment may have completed while the user decided.
    let errors = results.into_iter().filter_map(Result::err);
    let errors = errors.filter(|error| error.code() != Some(ErrorCode::NoReassignmentInProgress));
    CliError::combine(&Vec::from_iter(errors.map(CliError::from)))
}
