//! `sakia mirror`: copies topics from another cluster at the same offsets. The crate `sakia-mirror` does the work.

mod check;
mod promote;
mod run;
mod status;
mod unfence;

use std::fmt::Display;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use sakia_client::{Bootstrap, BrokerAddress};
use sakia_mirror::{NamePattern, TopicSelection};

use crate::connection::explicit_bootstrap;
use crate::error::CliError;
use crate::output::printable;

const SOURCE_HEADING: &str = "Source cluster";

/// The number of names or problems that a message lists.
const LISTED_MAX: usize = 20;

/// The exit code of a command that has worked, and has found a problem.
const PROBLEM_EXIT_CODE: u8 = 3;

#[derive(Subcommand)]
pub enum MirrorCommand {
    /// List what a mirror would not copy, and what would behave differently
    #[command(after_help = check::EXAMPLES)]
    Check(check::CheckArgs),
    /// Copy topics, configs, ACLs and committed offsets from another cluster until stopped
    #[command(after_help = run::EXAMPLES)]
    Run(run::RunArgs),
    /// Show the lag and the errors of mirrored topics
    #[command(after_help = status::EXAMPLES)]
    Status(status::StatusArgs),
    /// Wait until mirrored topics are complete, and make them writable
    #[command(after_help = promote::EXAMPLES)]
    Promote(promote::PromoteArgs),
    /// Let producers write again to topics that `promote --fence-source` has fenced
    #[command(after_help = unfence::EXAMPLES)]
    Unfence(unfence::UnfenceArgs),
}

pub(crate) fn run(command: &MirrorCommand) -> Result<(), CliError> {
    match command {
        MirrorCommand::Check(args) => check::run(args),
        MirrorCommand::Unfence(args) => unfence::run(args),
        MirrorCommand::Run(args) => run::run(args),
        MirrorCommand::Status(args) => status::run(args),
        MirrorCommand::Promote(args) => promote::run(args),
    }
}

#[derive(Args)]
struct TopicArgs {
    /// Topics, by name
    #[arg(value_name = "TOPIC")]
    names: Vec<String>,
    /// Topics whose whole name matches a regular expression
    #[arg(long, value_name = "REGEX")]
    regex: Option<NamePattern>,
    /// Leave out the topics whose whole name matches a regular expression
    #[arg(long, value_name = "REGEX")]
    exclude: Option<NamePattern>,
}

impl TopicArgs {
    fn selection(&self) -> TopicSelection {
        TopicSelection { names: self.names.clone(), pattern: self.regex.clone(), excluded: self.exclude.clone() }
    }
}

/// The arguments that select the cluster from which topics are copied. No variable and no default profile applies.
#[derive(Args)]
struct SourceArgs {
    /// Brokers of the cluster from which the topics are copied
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', help_heading = SOURCE_HEADING)]
    source: Vec<BrokerAddress>,
    /// File with the client properties for the source, such as security.protocol
    #[arg(long, value_name = "FILE", conflicts_with = "source_profile", help_heading = SOURCE_HEADING)]
    source_config: Option<PathBuf>,
    /// Saved client properties for the source
    #[arg(long, value_name = "NAME", help_heading = SOURCE_HEADING)]
    source_profile: Option<String>,
}

impl SourceArgs {
    const MISSING: &str = "name the source cluster with --source, or with --source-config or --source-profile";

    fn required_bootstrap(&self) -> Result<Bootstrap, CliError> {
        self.bootstrap()?.ok_or_else(|| CliError::invalid(Self::MISSING))
    }

    /// Returns `None` if none of the arguments is given.
    fn bootstrap(&self) -> Result<Option<Bootstrap>, CliError> {
        if self.source.is_empty() && self.source_config.is_none() && self.source_profile.is_none() {
            return Ok(None);
        }
        let bootstrap =
            explicit_bootstrap(&self.source, self.source_config.as_deref(), self.source_profile.as_deref())?;
        if bootstrap.addresses.is_empty() {
            return Err(CliError::invalid("the source's properties have no bootstrap.servers; pass --source"));
        }
        Ok(Some(bootstrap))
    }
}

/// Joins the first items, and counts the others.
fn abbreviate(items: impl IntoIterator<Item: Display, IntoIter: ExactSizeIterator>, separator: &str) -> String {
    let items = items.into_iter();
    let omitted = items.len().saturating_sub(LISTED_MAX);
    let listed = items.take(LISTED_MAX).map(|item| printable(&item.to_string()));
    Vec::from_iter(listed.chain((omitted > 0).then(|| format!("and {omitted} more")))).join(separator)
}
