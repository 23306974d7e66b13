use std::os::unix::fs::PermissionsExt;
use std::{env, fs, process};

use clap::Parser;

use super::*;

/// A temporary directory with the profiles `a` and `b`, of which `a` is the default.
struct Fixture {
    dir: PathBuf,
    profiles: ProfileStore,
    /// The value of [`BOOTSTRAP_VARIABLE`].
    servers: Option<String>,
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
        Self { dir, profiles, servers: None }
    }

    /// Returns the bootstrap servers, the token and the password that a command line selects.
    fn select(&self, line: &str, metrics_urls: &[String]) -> Result<String, String> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            client: ClientArgs,
        }
        let client = Line::parse_from(["sakia"].into_iter().chain(line.split_whitespace())).client;
        let properties =
            client.properties(&self.profiles, self.servers.clone(), metrics_urls).map_err(|error| error.to_string())?;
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
fn bootstrap_variable_ranks_between_the_command_line_and_an_implicit_profile() {
    let mut fixture = Fixture::new("variable");
    fixture.servers = Some("a:2".to_owned());
    assert_eq!(fixture.select("", &[]).unwrap(), "a:2 a a");
    fixture.servers = Some("c:1".to_owned());
    assert_eq!(fixture.select("", &[]).unwrap(), "c:1");
    assert_eq!(fixture.select("-b d:1", &[]).unwrap(), "d:1");
    assert_eq!(fixture.select("--profile b", &[]).unwrap(), "b:1,b:2 b b");
    fixture.profiles.write("login", &[("sasl.password".to_owned(), "x".to_owned())].into()).unwrap();
    assert_eq!(fixture.select("--profile login", &[]).unwrap(), "c:1 x");
    fixture.servers = Some("no-port".to_owned());
    assert!(fixture.select("", &[]).unwrap_err().contains(BOOTSTRAP_VARIABLE));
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
