//! Checks that every command follows the conventions of docs/CLI.md.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::panic::{self, AssertUnwindSafe};
use std::time::Duration;

use clap::Arg;
use clap::error::ErrorKind;

use super::*;

/// The commands that never connect to a broker or controller. All others need the connection arguments.
const OFFLINE: &[&str] = &[
    "bench report",
    "bench sweep",
    "bench workloads",
    "bucket",
    "cluster restore",
    "completion",
    "config check",
    "cost model",
    "dev",
    "log",
    "metrics",
    "mirror unfence",
    "profile",
    "server",
    "settings",
    "store",
    "tune",
    "wal",
];

/// The names of the commands that destroy nothing, or only with an option that says so, such as `--replace`. A command
/// with any other name needs `--yes`, so the author of a new command has to decide.
const HARMLESS: &str = "add bucket bundle check claim clients completion console consume create describe dev disable \
    dump e2e enable estimate explain health list metrics model move-partition partitions produce report run server set \
    settings shards show status sweep unfence use verify workloads";

/// Returns the commands without subcommands, by their path such as `topic create`.
fn leaves() -> BTreeMap<String, Command> {
    let mut leaves = BTreeMap::new();
    let mut pending = vec![(String::new(), command())];
    while let Some((path, command)) = pending.pop() {
        let child = |child: &Command| (format!("{path} {}", child.get_name()).trim().to_owned(), child.clone());
        pending.extend(command.get_subcommands().map(child));
        if !command.has_subcommands() {
            leaves.insert(path, command);
        }
    }
    leaves
}

fn has_option(command: &Command, long: &str, short: Option<char>) -> bool {
    command.get_arguments().any(|argument| argument.get_long() == Some(long) && argument.get_short() == short)
}

/// Splits a line of shell into simple commands and their words. Redirections and comments are dropped.
fn split_commands(line: &str) -> Vec<Vec<String>> {
    let token = regex_lite::Regex::new(r#"#.*|[<>]+ *[^ (]+|[|;&()]+|(?:'[^']*'|"[^"]*"|[^ |;&()<>'"])+"#).unwrap();
    let mut commands = vec![Vec::new()];
    for word in token.find_iter(line).map(|found| found.as_str()) {
        if word.starts_with(['|', ';', '&', '(', ')']) {
            commands.push(Vec::new());
        } else if !word.starts_with(['#', '<', '>']) {
            commands.last_mut().unwrap().push(word.replace(['\'', '"'], ""));
        }
    }
    commands
}

/// Returns the words of each invocation of `sakia` in the examples of a command.
fn examples(command: &Command) -> Vec<Vec<String>> {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default().replace("\\\n", " ");
    let lines = help.lines().skip_while(|line| *line != "Examples:");
    let is_prefix = |word: &String| word == "sudo" || word.contains('=');
    let commands = lines.flat_map(split_commands).map(|words| Vec::from_iter(words.into_iter().skip_while(is_prefix)));
    commands.filter(|words| words.first().is_some_and(|program| program == "sakia")).collect()
}

#[test]
fn top_level_help_lists_every_command_once() {
    command().debug_assert();
    let mut grouped = GROUPS.map(|(_, names)| names).concat();
    grouped.sort_unstable();
    let command = command();
    assert_eq!(grouped, Vec::from_iter(BTreeSet::from_iter(command.get_subcommands().map(Command::get_name))));
}

#[test]
fn every_command_has_json() {
    for (path, command) in leaves() {
        assert!(has_option(&command, "json", None), "`sakia {path}` must flatten ConnectionArgs or OutputArgs");
    }
}

#[test]
fn every_command_that_connects_has_the_connection_arguments() {
    for (path, command) in leaves() {
        let is_offline = OFFLINE.iter().any(|offline| format!("{path} ").starts_with(&format!("{offline} ")));
        // `bench compare` takes the addresses, the profile or the file of each of its clusters as an argument.
        let connects = command.get_positionals().any(|argument| argument.get_id() == "clusters")
            || has_option(&command, "bootstrap-server", Some('b')) && has_option(&command, "profile", None);
        assert!(connects || is_offline, "`sakia {path}` must flatten ConnectionArgs");
    }
}

#[test]
fn every_destructive_command_asks_first() {
    for (path, command) in leaves() {
        let is_harmless = HARMLESS.split(' ').any(|name| name == command.get_name());
        assert!(is_harmless || has_option(&command, "yes", Some('y')), "`sakia {path}` must flatten ConfirmArgs");
    }
}

#[test]
fn every_command_has_an_example() {
    let lacks_example = |(path, command): &(String, Command)| {
        !examples(command).iter().any(|words| words[1..].join(" ").starts_with(path.as_str()))
    };
    let paths: Vec<String> = leaves().into_iter().filter(lacks_example).map(|(path, _)| path).collect();
    assert!(paths.is_empty(), "these commands need `Examples:` in their after_help: {paths:?}");
}

#[test]
fn every_example_parses() {
    for words in leaves().values().chain([&command()]).flat_map(examples) {
        if let Err(error) = command().try_get_matches_from(&words) {
            assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{}: {error}", words.join(" "));
        }
    }
}

#[test]
fn no_example_is_wrapped() {
    let texts: Vec<String> = leaves().values().filter_map(Command::get_after_help).map(ToString::to_string).collect();
    let lines = texts.iter().flat_map(|text| text.lines().skip_while(|line| *line != "Examples:"));
    let too_long: Vec<&str> = lines.filter(|line| line.chars().count() > HELP_COLUMNS).collect();
    assert!(too_long.is_empty(), "continue these lines with a backslash: {too_long:#?}");
}

#[test]
fn shell_syntax_is_not_taken_for_arguments() {
    let commands = split_commands("echo 'a | b' | sakia x --y=\"1 2\" < in > out  # comment");
    assert_eq!(commands, [vec!["echo", "a | b"], vec!["sakia", "x", "--y=1 2"]]);
}

#[test]
fn json_on_standard_output_is_recognized() {
    let is_json = |line: &str| crate::is_json(&command().get_matches_from(line.split(' ')));
    assert!(is_json("sakia cluster quorum describe --json") && is_json("sakia bench produce --json"));
    assert!(!is_json("sakia cluster quorum describe") && !is_json("sakia bench produce --json run.json"));
}

const YEAR: Duration = Duration::from_hours(365 * 24);

/// Values at and beyond the limits of every kind of argument.
const EXTREMES: &str = "|-|0|-1|65535|2147483647|-2147483648|4294967295|9223372036854775807|-9223372036854775808|\
    18446744073709551615|340282366920938463463374607431768211456|NaN|inf|-inf|1e308|1e-320|@9223372036854775807|\
    18446744073709551615s 1000ms|584542046090y 19760703s 1000ms|9999999999y|0.0000000001ns|16EiB|\
    18446744073709551615GB/s|9999-12-31T23:59:60-99:99|é|1é|%|\\|[::1]:65536|:|,|=|0/0|(";

/// Fails if a parser panics, or if it accepts a value that is not safe to compute with. The integration test
/// `test_cli_arguments.py` also runs the commands with such values.
#[test]
fn no_argument_panics_or_accepts_an_unbounded_time() {
    let mut values: Vec<OsString> = EXTREMES.split('|').map(OsString::from).collect();
    values.push(OsString::from_vec(b"\xff".to_vec()));
    for (path, leaf) in leaves() {
        for argument in leaf.get_arguments().filter(|argument| argument.get_action().takes_values()) {
            let alone = Arg::new("value").long("value").value_parser(argument.get_value_parser().clone());
            let mut parser = Command::new("sakia").no_binary_name(true).arg(alone);
            let name = format!("{} of `sakia {path}`", argument.get_id());
            let is_time = argument.get_value_names().is_some_and(|names| ["MS", "SECONDS"].contains(&&*names[0]));
            for value in &values {
                let mut word = OsString::from("--value=");
                word.push(value);
                let parsed = panic::catch_unwind(AssertUnwindSafe(|| parser.try_get_matches_from_mut([word])));
                let Ok(matches) = parsed.unwrap_or_else(|_| panic!("{name} panics with {value:?}")) else { continue };
                let is_unsafe = matches.try_get_one::<Duration>("value").is_ok_and(|it| it > Some(&YEAR))
                    || matches.try_get_one::<f64>("value").is_ok_and(|it| it.is_some_and(|it| !it.is_finite()))
                    || is_time && matches.try_get_one::<u64>("value").is_ok_and(|it| it > Some(&u64::from(u32::MAX)));
                assert!(!is_unsafe, "{name} accepts {value:?}");
            }
        }
    }
}
