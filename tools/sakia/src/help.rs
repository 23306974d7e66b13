//! The top-level help, which lists the commands in groups with the daily ones first.

use std::fmt::Write as _;

use clap::{Command, CommandFactory};

/// The heading of each group, and its commands.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Daily use", &["topic", "group", "transaction", "cluster", "broker", "config", "cost"]),
    ("Run Sakia", &["dev", "server", "console", "bucket"]),
    ("Security", &["user", "acl", "quota", "profile"]),
    ("Maintenance", &["mirror", "tier", "store", "log", "wal"]),
    ("Performance", &["bench", "selftest", "tune"]),
    ("Reference", &["completion", "settings", "metrics"]),
];

/// The width of the help. It is fixed, because an example that clap has wrapped cannot be pasted into a shell.
const HELP_COLUMNS: usize = 100;

const EXAMPLES: &str = "\
Examples:
  # Start a cluster on this machine. Commands connect to it by default.
  sakia dev
  # Connect to another cluster, for one command or for all.
  sakia cluster health -b kafka-1:9092
  export SAKIA_BOOTSTRAP_SERVER=kafka-1:9092,kafka-2:9092
  # Show the options and the examples of a command.
  sakia help topic create";

pub(crate) fn command() -> Command {
    let command = crate::Cli::command();
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    // clap has no headings for subcommands, so the template lists them.
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about).map(ToString::to_string);
            let _ = writeln!(template, "  {literal}{name:13}{literal:#}{}", about.unwrap_or_default());
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template).after_help(EXAMPLES).term_width(HELP_COLUMNS)
}

#[cfg(test)]
mod tests;
