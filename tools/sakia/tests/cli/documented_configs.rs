//! Checks that the config files, commands, config keys and metrics in docs/RUNNING.md are valid.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use sakia_config::{HostResources, ProcessRole, Severity, check_config};

/// The names on the page that belong to the configuration of clients.
const CLIENT_NAMES: &[&str] = &["group.protocol", "read_committed"];

fn page() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/RUNNING.md");
    std::fs::read_to_string(path).expect("docs/RUNNING.md should be readable")
}

/// Returns the lines of each indented code block.
fn blocks(page: &str) -> Vec<Vec<&str>> {
    let lines: Vec<Option<&str>> = page.lines().map(|line| line.strip_prefix("    ")).collect();
    lines.split(Option::is_none).map(|block| block.iter().copied().flatten().collect()).collect()
}

/// Runs `sakia` and returns its standard output.
fn run_sakia(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_sakia")).args(args).output().expect("command should start");
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("output should be UTF-8")
}

#[test]
fn example_config_files_are_valid() {
    let page = page();
    let mut roles = Vec::new();
    for file in blocks(&page) {
        if !file.first().is_some_and(|line| line.starts_with("process.roles=")) {
            continue;
        }
        let pairs = file.iter().map(|line| line.split_once('=').expect("each line is key=value"));
        let texts: BTreeMap<String, String> = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let mut problems = Vec::new();
        let config = check_config(HostResources::REFERENCE, &texts, &std::collections::BTreeSet::new(), &mut problems);
        assert!(problems.iter().all(|problem| problem.severity == Severity::Note), "{problems:?}");
        roles.push(config.expect("the config is valid").roles);
    }
    assert_eq!(roles, [[ProcessRole::Controller], [ProcessRole::Broker]]);
}

#[test]
fn example_commands_use_existing_options() {
    let page = page();
    let settings = run_sakia(&["settings"]);
    let mut commands = 0;
    for line in blocks(&page).into_iter().flatten().filter_map(|line| line.strip_prefix("sakia ")) {
        let args: Vec<&str> = line.split_whitespace().collect();
        let verbs = args.iter().copied().take_while(|word| !word.starts_with('-')).take(2);
        let help = run_sakia(&verbs.chain(["--help"]).collect::<Vec<_>>());
        for option in args.iter().copied().filter(|word| word.starts_with("--")) {
            assert!(help.contains(option), "{line}: there is no {option}");
        }
        let changed = args.iter().filter(|_| line.starts_with("config alter"));
        for (key, _) in changed.filter_map(|word| word.split_once('=')) {
            assert!(settings.contains(&format!("`{key}`")), "{line}: there is no {key}");
        }
        commands += 1;
    }
    assert!(commands > 5, "{commands} commands");
}

#[test]
fn mentioned_configs_and_metrics_exist() {
    let page = page();
    let settings = run_sakia(&["settings"]);
    let metrics = run_sakia(&["metrics"]);
    let mut names = 0;
    for quoted in page.split('`').skip(1).step_by(2) {
        let name = quoted.split(['=', '{']).next().unwrap_or_default();
        let is_of = |mark: char| {
            name.contains(mark) && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == mark)
        };
        let reference = match () {
            () if CLIENT_NAMES.contains(&name) => continue,
            () if is_of('.') => &settings,
            () if is_of('_') => &metrics,
            () => continue,
        };
        assert!(reference.contains(&format!("`{name}`")), "there is no {name}");
        names += 1;
    }
    assert!(names > 20, "{names} names");
}
