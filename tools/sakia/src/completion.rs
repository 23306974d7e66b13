//! `sakia completion`: prints a script that completes commands and options in a shell.

use clap::Args;
use clap_complete::Shell;
use sakia_cli::error::CliError;
use sakia_cli::{OutputArgs, output};
use serde_json::json;

use crate::help;

const EXAMPLES: &str = "\
Examples:
  # For bash and zsh, add one of these lines to ~/.bashrc or ~/.zshrc.
  source <(sakia completion bash)
  source <(sakia completion zsh)
  # For fish, save the script.
  sakia completion fish > ~/.config/fish/completions/sakia.fish";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompletionArgs {
    /// Shell for which to print the script
    shell: Shell,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(args: &CompletionArgs) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut help::command(), "sakia", &mut script);
    let script = String::from_utf8_lossy(&script);
    let value = json!({ "shell": args.shell.to_string(), "script": script });
    output::print(args.output.format(), &value, || script.into_owned())
}
