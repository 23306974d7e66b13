//! `sakia mirror unfence`: removes the ACLs that `sakia mirror promote --fence-source` has created in the source.

use clap::{ArgGroup, Args};
use serde_json::json;

use super::{SourceArgs, TopicArgs, abbreviate};
use crate::OutputArgs;
use crate::error::CliError;
use crate::output::print;

pub(super) const EXAMPLES: &str = "\
The promoted topics stay as they are, so records that are written to the source stay there.

Examples:
  sakia mirror unfence orders --source kafka-1:9092";

#[derive(Args)]
#[command(group(ArgGroup::new("selected").required(true).multiple(true).args(["names", "regex", "all"])))]
pub struct UnfenceArgs {
    #[command(flatten)]
    topics: TopicArgs,
    /// All fenced topics
    #[arg(long, conflicts_with_all = ["names", "regex"])]
    all: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    source: SourceArgs,
}

pub(super) fn run(args: &UnfenceArgs) -> Result<(), CliError> {
    let topics = sakia_mirror::unfence(&args.source.required_bootstrap()?, &args.topics.selection())?;
    print(args.output.format(), &json!({ "unfenced": topics }), || {
        if topics.is_empty() {
            "no selected topic is fenced\n".to_owned()
        } else {
            format!("unfenced {}\n", abbreviate(&topics, ", "))
        }
    })
}
