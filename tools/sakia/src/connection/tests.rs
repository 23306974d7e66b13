use std::os::unix::fs::PermissionsExt;
use std::{env, fs, process};

use clap::{Command, CommandFactory, Parser};

use super::*;

/// The commands that never connect to a broker or controller. All others need the connection arguments.
const OFFLINE_COMMANDS: &[&str] = &[
    "bench report",
    "bench workloads",
    "bucket",
    "cluster restore",
    "config check",
    "cost model",
    "dev",
    "log",
    "metrics",
    "profile",
    "server",
    "settings",
    "store",
    "tune",
    "wal",
];

fn check_arguments(command: &Command, path: &str) {
    if OFFLINE_COMMANDS.contains(&path) {
        return;
    }
    for subcommand in command.get_subcommands() {
        check_arguments(subcommand, format!("{path} {}", subcommand.get_name()).trim_start());
    }
    for id in ["bootstrap_server", "command_config", "profile", "command_property"] {
        let has_argument = command.get_arguments().any(|argument| argument.get_id() == id);
        assert!(has_argument || command.has_subcommands(), "`sakia {path}` must flatten ConnectionArgs");
    }
}

#[test]
fn every_command_that_connects_has_the_connection_arguments() {
    crate::Cli::command().debug_assert();
    check_arguments(&crate::Cli::command(), "");
}

#[test]
fn examples_in_the_help_parse() {
    for command in crate::Cli::command().get_subcommands().flat_map(Command::get_subcommands) {
        let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        for example in examples.lines().filter_map(|line| line.strip_prefix("  sakia ")) {
            let words = example.split("  ").next().unwrap().split(' ').take_while(|word| *word != "<");
            assert!(crate::Cli::try_parse_from(["sakia"].into_iter().chain(words)).is_ok(), "{example}");
        }
    }
}

/// A temporary directory with the profiles `a` and `b`, of which `a` is the default.
struct Fixture {
    dir: PathBuf,
    profiles: ProfileStore,
}

impl Fixture {
    fn new(test: &str) -> Self {
        let dir = env::temp_dir().join(format!("sakia-profiles-{test}-{}", process::id()));
        let profiles = ProfileStore { dir: Some(dir.clone()), variable: None };
        for name in ["a", "b"] {
            let keys = [(BOOTSTRAP_SERVERS, format!("{name}:1,{name}:2")), ("sasl.password", name.to_owned())];
            let keys = keys.into_iter().chain([(Scraper::TOKEN_KEY, name.to_owned())]);
            profiles.write(name, &keys.map(|(key, value)| (key.to_owned(), value)).collect()).unwrap();
        }
        profiles.set_default(Some("a")).unwrap();
        Self { dir, profiles }
    }

    /// Returns the bootstrap servers, the token and the password that a command line selects.
    fn select(&self, line: &str, metrics_urls: &[String]) -> Result<String, String> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            client: ClientArgs,
        }
        let client = Line::parse_from(["sakia"].into_iter().chain(line.split_whitespace())).client;
        let properties = client.properties(&self.profiles, metrics_urls).map_err(|error| error.to_string())?;
        Ok(properties.into_values().collect::<Vec<_>>().join(" "))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

#[test]
fn explicit_sources_take_precedence() {
    let mut fixture = Fixture::new("precedence");
    assert_eq!(fixture.select("", &[]).unwrap(), "a:1,a:2 a a");
    fixture.profiles.variable = Some("b".to_owned());
    assert_eq!(fixture.select("", &[]).unwrap(), "b:1,b:2 b b");
    assert_eq!(fixture.select("--profile a -b c:1 -X sasl.password=x", &[]).unwrap(), "c:1 a x");
    let file = fixture.dir.join("profiles/a.properties");
    assert_eq!(fixture.select(&format!("--command-config {}", file.display()), &[]).unwrap(), "a:1,a:2 a a");
    assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn implicit_credentials_stay_within_their_cluster() {
    let mut fixture = Fixture::new("implicit");
    for variable in [None, Some("a".to_owned())] {
        fixture.profiles.variable = variable;
        assert_eq!(fixture.select("-b a:2", &[]).unwrap(), "a:2 a a");
        assert_eq!(fixture.select("-b a:1,c:1", &[]).unwrap(), "a:1,c:1");
        assert_eq!(fixture.select("-X bootstrap.servers=a:3", &[]).unwrap(), "a:3");
        assert_eq!(fixture.select("", &["https://a:9/metrics".to_owned()]).unwrap(), "a:1,a:2 a a");
        assert_eq!(fixture.select("", &["https://c:9/metrics".to_owned()]).unwrap(), "a:1,a:2 a");
    }
}

#[test]
fn user_on_the_command_line_replaces_the_login_of_the_file() {
    let only = |key: &str| Properties::from([(key.to_owned(), "value".to_owned())]);
    assert_eq!(merge(only("sasl.jaas.config"), only("sasl.username")), only("sasl.username"));
    assert_eq!(merge(only("acks"), only("client.id")), only("client.id"));
}

#[test]
fn mistakes_are_reported() {
    let fixture = Fixture::new("mistakes");
    let provider = "-X config.providers=e -X config.providers.e.class=com.example.Vault";
    for (line, expected) in [
        ("--profile c", "sakia profile list"),
        ("--profile ../a", "letters, digits"),
        ("-X securty.protocol=SSL", "security.protocol"),
        (&format!("{provider} -X sasl.password=${{e:P}}"), "cannot resolve"),
    ] {
        let error = fixture.select(line, &[]).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}
