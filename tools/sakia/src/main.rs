//! The `sakia` binary: the processes of a cluster (`server`, `console`, `bucket` and `dev`), and the help of all
//! commands.
//!
//! The admin commands are in [`sakia_cli`]. The tests of `help` enforce the conventions that all commands share.

mod bucket;
mod completion;
mod console;
mod dev;
mod drive_metrics;
mod help;
mod listeners;
mod logging;
mod pinning;
mod private_dirs;
mod process_metrics;
mod reference;
mod server;
mod starvation;

use std::process::ExitCode;

use clap::{ArgMatches, FromArgMatches, Parser, Subcommand};
use sakia_cli::error::CliError;
use sakia_cli::{AdminCommand, OutputArgs, output};

#[derive(Parser)]
#[command(name = "sakia", version, about = "A Kafka-protocol broker whose followers replicate through an object store")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a broker, a controller, or both
    Server(server::ServerArgs),
    /// Run the web console for a cluster
    Console(Box<console::ConsoleArgs>),
    /// Run an S3-compatible server for development and tests
    Bucket(bucket::BucketArgs),
    /// Run a bucket, a controller and two brokers on this machine
    Dev(dev::DevArgs),
    #[command(flatten)]
    Admin(Box<AdminCommand>),
    /// Print the reference of all config keys
    #[command(after_help = reference::SETTINGS_EXAMPLES)]
    Settings(OutputArgs),
    /// Print the reference of all metrics
    #[command(after_help = reference::METRICS_EXAMPLES)]
    Metrics(OutputArgs),
    /// Print a script that completes commands and options in a shell
    Completion(completion::CompletionArgs),
}

impl Command {
    /// Returns whether the command leaves no records or secrets in files. Its reports are meant to be shared.
    fn writes_only_reports(&self) -> bool {
        let Self::Admin(command) = self else { return false };
        matches!(
            **command,
            AdminCommand::Bench(_) | AdminCommand::Cost(_) | AdminCommand::Selftest(_) | AdminCommand::Tune(_)
        )
    }
}

fn main() -> ExitCode {
    // Only `sakia` itself runs this command, so it is in neither the help nor the completions.
    if std::env::args_os().nth(1).is_some_and(|argument| argument == sakia_schemas::WORKER_COMMAND) {
        return sakia_schemas::run_worker();
    }
    let matches = help::command().try_get_matches().unwrap_or_else(|error| exit_with_usage(&error));
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| exit_with_usage(&error));
    // If this fails, the commands that need many files report the limit that remains.
    let _ = sakia_io::raise_open_files_limit();
    if !cli.command.writes_only_reports() {
        sakia_io::permissions::create_private_files();
    }
    let Err(error) = run(cli.command) else { return ExitCode::SUCCESS };
    if is_json(&matches) {
        output::print_error(&error);
    }
    // The message can quote a broker or the names that clients chose.
    eprintln!("sakia: {}", error.to_string().lines().map(output::printable).collect::<Vec<_>>().join("\n"));
    ExitCode::from(error.exit_code())
}

/// Prints the help, the version or a mistake in the arguments.
fn exit_with_usage(error: &clap::Error) -> ! {
    if error.use_stderr() && std::env::args_os().any(|argument| argument == "--json") {
        let text = error.to_string();
        let summary: Vec<_> = text.lines().take_while(|line| !line.is_empty()).map(str::trim).collect();
        output::print_error(&CliError::invalid(summary.join(" ").trim_start_matches("error: ")));
    }
    error.exit()
}

/// Returns whether the command prints JSON. The `--json` of a benchmark takes a file, and `-` is standard output.
fn is_json(matches: &ArgMatches) -> bool {
    if let Some((_, subcommand)) = matches.subcommand() {
        return is_json(subcommand);
    }
    let Ok(Some(mut values)) = matches.try_get_raw("json") else { return false };
    values.any(|value| value == "true" || value == "-")
}

fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Server(args) => server::run(&args),
        Command::Console(args) => console::run(&args),
        Command::Bucket(args) => bucket::run(&args),
        Command::Dev(args) => dev::run(&args),
        Command::Admin(command) => sakia_cli::run(*command),
        Command::Settings(output) => reference::print_settings(&output),
        Command::Metrics(output) => reference::print_metrics(&output),
        Command::Completion(args) => completion::run(&args),
    }
}
