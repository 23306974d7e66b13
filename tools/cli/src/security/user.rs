//! `sakia user`: creates, lists and deletes SCRAM users.

use clap::{Args, Subcommand};
use sakia_metadata::scram::ScramMechanism;
use sakia_security::sasl::scram::{MAX_ITERATIONS, MIN_ITERATIONS, is_usable_name};
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{print, print_deleted, row, table};
use crate::prompt::{ConfirmArgs, PasswordArgs, generate_password};

const CREATE_EXAMPLES: &str = "\
Examples:
  # Ask for the password.
  sakia user create alice
  # Print a random password.
  sakia user create billing --generate-password
  # Change a password.
  sakia user create alice --replace --password-file new-password";

const LIST_EXAMPLES: &str = "\
Examples:
  # List the users of a secured cluster.
  sakia user list --command-config admin.properties";

const DELETE_EXAMPLES: &str = "\
Examples:
  # Delete a user.
  sakia user delete alice
  # Delete several, without asking.
  sakia user delete alice bob --yes";

#[derive(Subcommand)]
pub enum UserCommand {
    /// Create a user, or change a password
    #[command(after_help = CREATE_EXAMPLES)]
    Create(CreateArgs),
    /// List users and their mechanisms
    #[command(after_help = LIST_EXAMPLES)]
    List {
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Delete users. Their ACLs, quotas and open connections remain
    #[command(after_help = DELETE_EXAMPLES)]
    Delete {
        /// User names
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

#[derive(Args)]
pub struct CreateArgs {
    /// User name
    name: String,
    /// Mechanism with which the user can authenticate: SCRAM-SHA-256 or SCRAM-SHA-512 [default: both]
    #[arg(long, value_parser = parse_mechanism)]
    mechanism: Option<ScramMechanism>,
    /// Number of times that the password is hashed
    #[arg(long, default_value_t = MIN_ITERATIONS, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(MIN_ITERATIONS)..=i64::from(MAX_ITERATIONS)))]
    iterations: u32,
    /// Replace all credentials of the user if it exists
    #[arg(long)]
    replace: bool,
    /// Generate a random password and print it
    #[arg(long, conflicts_with = "PasswordArgs")]
    generate_password: bool,
    #[command(flatten)]
    password: PasswordArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_mechanism(text: &str) -> Result<ScramMechanism, &'static str> {
    ScramMechanism::from_name(&text.to_ascii_uppercase()).ok_or("expected SCRAM-SHA-256 or SCRAM-SHA-512")
}

pub(crate) fn run(command: UserCommand) -> Result<(), CliError> {
    match command {
        UserCommand::Create(args) => create(&args),
        UserCommand::List { connection } => list(&connection),
        UserCommand::Delete { names, confirm, connection } => delete(&names, confirm, &connection),
    }
}

fn create(args: &CreateArgs) -> Result<(), CliError> {
    let name = &args.name;
    if let Some(bare) = name.strip_prefix("User:") {
        return Err(CliError::invalid(format!("{name} is a principal; the name of that user is {bare}")));
    }
    if !is_usable_name(name) {
        return Err(CliError::invalid("the name is empty or too long, so the user could not log in"));
    }
    let existing = args.connection.connect()?.scram_users()?.remove(name);
    if existing.is_some() && !args.replace {
        return Err(CliError::failed(format!("user {name} exists; add --replace to change the password")));
    }
    let password = if args.generate_password { generate_password() } else { args.password.read(name)? };
    let mechanisms = args.mechanism.map_or(ScramMechanism::ALL.to_vec(), |mechanism| vec![mechanism]);
    // The first connection may have been closed while the user typed.
    let mut client = args.connection.connect()?;
    for mechanism in &mechanisms {
        client.set_scram_password(name, *mechanism, &password, args.iterations)?;
    }
    // The old password must not remain valid with another mechanism.
    for mechanism in existing.iter().flat_map(|old| old.keys()).filter(|old| !mechanisms.contains(old)) {
        client.delete_scram_password(name, *mechanism)?;
    }
    let names: Vec<_> = mechanisms.iter().map(|mechanism| mechanism.name()).collect();
    let generated = args.generate_password.then(|| password.expose());
    print(args.connection.output.format(), &json!({ "user": name, "mechanisms": names, "password": generated }), || {
        let verb = if existing.is_some() { "replaced" } else { "created" };
        let password = generated.map(|password| format!("password: {password}\n")).unwrap_or_default();
        format!("{verb} user {name} with {}\n{password}", names.join(" and "))
    })
}

fn list(connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut values = Vec::new();
    let mut rows = Vec::new();
    for (user, credentials) in connection.connect()?.scram_users()? {
        rows.extend(credentials.iter().map(|(mechanism, iterations)| row([&user, &mechanism.name(), iterations])));
        let credentials = credentials
            .iter()
            .map(|(mechanism, iterations)| json!({ "mechanism": mechanism.name(), "iterations": iterations }));
        values.push(json!({ "user": user, "credentials": credentials.collect::<Vec<Value>>() }));
    }
    print(connection.output.format(), &json!(values), || table(&["user", "mechanism", "iterations"], rows))
}

fn delete(names: &[String], confirm: ConfirmArgs, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut users = connection.connect()?.scram_users()?;
    let existing: Vec<_> = names.iter().map(String::as_str).filter(|name| users.contains_key(*name)).collect();
    if !existing.is_empty() {
        confirm.confirm(&format!("Delete the credentials of {}?", existing.join(", ")))?;
    }
    // The first connection may have been closed while the user decided.
    let mut client = connection.connect()?;
    let delete_one = |name: &String| -> Result<String, CliError> {
        let missing = || CliError::failed(format!("user {name} does not exist; `sakia user list` shows all users"));
        for mechanism in users.remove(name).ok_or_else(missing)?.into_keys() {
            client.delete_scram_password(name, mechanism)?;
        }
        Ok(name.clone())
    };
    print_deleted(connection.output.format(), names.iter().map(delete_one))
}
