//! `sakia profile`: saves client properties under a name.

use std::path::{self, Path};

use clap::{Args, Subcommand};
use regex_lite::{Captures, Regex};
use sakia_client::Connector;
use serde_json::json;

use super::profile_store::{PROFILE_VARIABLE, ProfileStore};
use super::{BOOTSTRAP_SERVERS, ClientArgs, DEFAULT_BOOTSTRAP_SERVERS, addresses, merge};
use crate::OutputArgs;
use crate::error::CliError;
use crate::output::{print, row, table};
use crate::prompt::{ConfirmArgs, PasswordArgs};
use crate::properties::{self, Properties};

const CREATE_EXAMPLES: &str = "\
Examples:
  # Save a properties file, and use it by default.
  sakia profile create dev --command-config sakia-dev-data/secure/admin.properties --use
  # Save an address and a login. The command asks for the password.
  sakia profile create prod -b kafka:9093 --username alice \\
      -X security.protocol=SASL_SSL -X sasl.mechanism=PLAIN";

/// The client properties that `show` prints although the brokers do not have them. All other unknown keys are hidden.
const PUBLIC_KEYS: [&str; 7] = [
    BOOTSTRAP_SERVERS,
    "client.id",
    "config.providers",
    "sasl.mechanism",
    "sasl.mechanisms",
    "sasl.username",
    "security.protocol",
];

const LIST_EXAMPLES: &str = "\
Examples:
  # Show the profiles, and which one is the default.
  sakia profile list";

const SHOW_EXAMPLES: &str = "\
Examples:
  # Show the profile that commands use.
  sakia profile show
  # Show another one.
  sakia profile show prod";

const USE_EXAMPLES: &str = "\
Examples:
  # Connect to this cluster from now on.
  sakia profile use prod
  # Connect to `sakia dev` again.
  sakia profile use --none";

const DELETE_EXAMPLES: &str = "\
Examples:
  # Delete a profile and its saved credentials.
  sakia profile delete staging";

#[derive(Subcommand)]
pub enum ProfileCommand {
    /// Save the connection arguments as a profile
    #[command(after_help = CREATE_EXAMPLES)]
    Create(Box<CreateArgs>),
    /// List profiles
    #[command(after_help = LIST_EXAMPLES)]
    List(OutputArgs),
    /// Show the properties of a profile, without its secrets
    #[command(after_help = SHOW_EXAMPLES)]
    Show {
        /// Profile name; defaults to the profile that commands use
        name: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Choose the profile that commands use by default
    #[command(after_help = USE_EXAMPLES)]
    Use {
        /// Profile name
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no profile by default
        #[arg(long, conflicts_with = "name")]
        none: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete a profile
    #[command(after_help = DELETE_EXAMPLES)]
    Delete {
        /// Profile name
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Args)]
pub struct CreateArgs {
    /// Profile name
    name: String,
    /// User for SCRAM or PLAIN, whose password is asked for and saved
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    #[command(flatten)]
    password: PasswordArgs,
    /// Make this profile the default
    #[arg(long = "use")]
    is_default: bool,
    /// Replace the profile if it exists
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(command: ProfileCommand) -> Result<(), CliError> {
    let profiles = ProfileStore::from_environment();
    match command {
        ProfileCommand::Create(args) => create(&profiles, &args),
        ProfileCommand::List(output) => list(&profiles, &output),
        ProfileCommand::Show { name, output } => show(&profiles, name, &output),
        ProfileCommand::Use { name, output, .. } => {
            profiles.set_default(name.as_deref())?;
            if let Some(other) = profiles.variable.as_ref().filter(|other| Some(*other) != name.as_ref()) {
                eprintln!("{PROFILE_VARIABLE} still selects profile {other} in this shell");
            }
            print(output.format(), &json!({ "default": name }), || match &name {
                Some(name) => format!("commands now use profile {name} by default\n"),
                None => "commands now use no profile by default\n".to_owned(),
            })
        }
        ProfileCommand::Delete { name, confirm, output } => {
            profiles.existing_path(&name)?;
            confirm.confirm(&format!("Delete profile {name} and its saved credentials?"))?;
            profiles.delete(&name)?;
            print(output.format(), &json!({ "deleted": name }), || format!("deleted profile {name}\n"))
        }
    }
}

fn create(profiles: &ProfileStore, args: &CreateArgs) -> Result<(), CliError> {
    let name = &args.name;
    let path = profiles.path(&args.name)?;
    if path.exists() && !args.replace {
        return Err(CliError::invalid(format!("profile {name} exists; add --replace to replace it")));
    }
    let mut saved = merge(args.client.explicit_file(profiles)?.unwrap_or_default(), args.client.overrides()?);
    if !saved.contains_key(BOOTSTRAP_SERVERS) {
        return Err(CliError::invalid("a profile needs --bootstrap-server, or a file with bootstrap.servers"));
    }
    match &args.username {
        Some(username) => add_login(&mut saved, username, &args.password)?,
        None if args.password.is_given() => return Err(CliError::invalid("a password needs --username")),
        None => {}
    }
    saved.iter_mut().for_each(|(key, value)| *value = with_absolute_paths(key, value));
    // The values of placeholders may exist only where the profile is used.
    if let Ok(resolved) = properties::resolve_placeholders(saved.clone()) {
        addresses(&resolved[BOOTSTRAP_SERVERS])?;
        Connector::from_properties(&resolved)?;
    }
    profiles.write(name, &saved)?;
    if args.is_default {
        profiles.set_default(Some(name))?;
    }
    print(args.output.format(), &json!({ "profile": name, "file": path.display().to_string() }), || {
        let usage = if args.is_default { "by default".to_owned() } else { format!("with --profile {name}") };
        format!("saved profile {name} in {}; commands use it {usage}\n", path.display())
    })
}

fn add_login(saved: &mut Properties, username: &str, password: &PasswordArgs) -> Result<(), CliError> {
    if !saved.get("security.protocol").is_some_and(|protocol| protocol.to_ascii_uppercase().starts_with("SASL_")) {
        return Err(CliError::invalid("--username needs -X security.protocol=SASL_SSL or SASL_PLAINTEXT"));
    }
    // Either module works for both mechanisms. Unlike `sasl.password`, it keeps the spaces around a password.
    let quoted = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
    let password = quoted(password.read(username)?.expose());
    let username = quoted(username);
    let module = "org.apache.kafka.common.security.scram.ScramLoginModule";
    saved.retain(|key, _| key != "sasl.username" && key != "sasl.password");
    let login = format!("{module} required username=\"{username}\" password=\"{password}\";");
    saved.insert("sasl.jaas.config".to_owned(), login);
    Ok(())
}

/// Returns a value that means the same in any working directory. As in Kafka, paths are relative to that directory.
fn with_absolute_paths(key: &str, value: &str) -> String {
    let absolute = |text: &str| match path::absolute(Path::new(text)) {
        Ok(path) if !text.starts_with("${") => path.display().to_string(),
        _ => text.to_owned(),
    };
    if value.contains("${") {
        let placeholder = Regex::new(r"\$\{([^}:]*):([^}:]+):").expect("the pattern is valid");
        let replace = |found: &Captures<'_>| format!("${{{}:{}:", &found[1], absolute(&found[2]));
        return placeholder.replace_all(value, replace).into_owned();
    }
    match value.strip_prefix("file:") {
        Some(path) if key.ends_with(".url") && !path.starts_with('/') => format!("file:{}", absolute(path)),
        _ if key.ends_with(".location") => absolute(value.trim()),
        _ => value.to_owned(),
    }
}

fn list(profiles: &ProfileStore, output: &OutputArgs) -> Result<(), CliError> {
    let selected = profiles.implicit_name();
    let mut values = Vec::new();
    let mut rows = Vec::new();
    for name in profiles.names()? {
        let properties = profiles.read(&name)?;
        let servers = properties.get(BOOTSTRAP_SERVERS).map_or(DEFAULT_BOOTSTRAP_SERVERS, String::as_str);
        let protocol = properties.get("security.protocol").map_or("PLAINTEXT", String::as_str);
        let is_default = selected.as_ref() == Some(&name);
        rows.push(row([&name, &servers, &protocol, &if is_default { "yes" } else { "" }]));
        values.push(
            json!({ "profile": name, "bootstrap_servers": servers, "protocol": protocol, "default": is_default }),
        );
    }
    print(output.format(), &json!(values), || table(&["profile", "bootstrap servers", "protocol", "default"], rows))
}

fn show(profiles: &ProfileStore, name: Option<String>, output: &OutputArgs) -> Result<(), CliError> {
    let missing = || CliError::invalid("there is no default profile; name one of `sakia profile list`");
    let name = name.or_else(|| profiles.implicit_name()).ok_or_else(missing)?;
    let mut shown = profiles.read(&name)?;
    for (_, value) in shown.iter_mut().filter(|(key, value)| is_secret(key, value)) {
        "[hidden]".clone_into(value);
    }
    let file = profiles.path(&name)?.display().to_string();
    let value = json!({ "profile": name, "file": file, "properties": shown });
    print(output.format(), &value, || format!("# {file}\n{}", properties::to_text(&shown)))
}

fn is_secret(key: &str, value: &str) -> bool {
    if key == "schema.registry.url" {
        return value.contains(['@', '?']);
    }
    let is_public = PUBLIC_KEYS.contains(&key) || key.ends_with(".location") || key.ends_with(".class");
    !is_public && sakia_config::is_sensitive(key, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_become_absolute() {
        let dir = std::env::current_dir().unwrap().display().to_string();
        for (key, value, expected) in [
            ("ssl.truststore.location", "ca.pem", "DIR/ca.pem"),
            ("ssl.key.location", "/key.pem", "/key.pem"),
            ("ssl.ca.location", "${env:CA}", "${env:CA}"),
            ("sasl.password", "${file:secrets:password}", "${file:DIR/secrets:password}"),
            ("sasl.password", "file:x", "file:x"),
            ("sasl.oauthbearer.token.endpoint.url", "file:token", "file:DIR/token"),
        ] {
            assert_eq!(with_absolute_paths(key, value), expected.replace("DIR", &dir));
        }
    }

    #[test]
    fn secrets_and_unknown_keys_are_hidden() {
        for key in ["sasl.jaas.config", "sasl.password", "ssl.key.pem", "ssl.keystore.key", "http.auth.token", "x.y"] {
            assert!(is_secret(key, "value"), "{key}");
        }
        assert!(is_secret("sasl.oauthbearer.token.endpoint.url", "https://client:secret@idp/token"));
        assert!(is_secret("schema.registry.basic.auth.user.info", "user:password"));
        assert!(is_secret("schema.registry.url", "https://u:p@r") && !is_secret("schema.registry.url", "https://r"));
        assert!(!is_secret("ssl.truststore.type", "PEM") && !is_secret("ssl.ca.location", "/ca.pem"));
    }
}
