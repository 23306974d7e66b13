//! `sakia cluster features`: shows the feature levels, and finalizes an upgrade (KIP-584).

use clap::Args;
use sakia_client::{Client, ClientError, check};
use sakia_metadata::feature::FORMAT_FEATURE;
use sakia_protocol::messages::api_versions::ApiVersionsRequest;
use sakia_protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use serde::Serialize;
use serde_json::json;

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, row, table};
use crate::prompt::ConfirmArgs;

#[derive(Args)]
#[command(after_help = "\
Examples:
  # Show the levels that the cluster uses, and those that a broker supports.
  sakia cluster features
  # Check that all nodes are ready for the formats of level 2.
  sakia cluster features --finalize 2 --dry-run")]
pub struct FeaturesArgs {
    /// Raise sakia.version to this level, which cannot be undone
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(i16).range(1..))]
    finalize: Option<i16>,
    /// Only check that all nodes support the level
    #[arg(long, requires = "finalize")]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Serialize)]
pub(super) struct Feature {
    feature: String,
    min_level: i16,
    max_level: i16,
    /// The finalized level.
    level: Option<i16>,
}

/// Returns the features that the connected broker supports.
pub(super) fn read(client: &mut Client) -> Result<Vec<Feature>, ClientError> {
    let client_software_name = "sakia".to_owned();
    let client_software_version = env!("CARGO_PKG_VERSION").to_owned();
    let request = ApiVersionsRequest { client_software_name, client_software_version, ..Default::default() };
    let response = client.call(&request)?;
    check(response.error_code, "features", None)?;
    let features = response.supported_features.iter().map(|it| {
        let finalized = response.finalized_features.iter().find(|finalized| finalized.name == it.name);
        let level = finalized.map(|finalized| finalized.max_version_level);
        Feature { feature: it.name.clone(), min_level: it.min_version, max_level: it.max_version, level }
    });
    Ok(features.collect())
}

/// Returns whether the connected broker is one of Sakia's.
pub(crate) fn is_sakia(client: &mut Client) -> Result<bool, ClientError> {
    Ok(read(client)?.iter().any(|it| it.feature == FORMAT_FEATURE))
}

pub(super) fn run(args: &FeaturesArgs) -> Result<(), CliError> {
    let mut client = args.connection.connect()?;
    let format = args.connection.output.format();
    let Some(level) = args.finalize else {
        let features = read(&mut client)?;
        let rows = features.iter().map(|it| row([&it.feature, &or_none(it.level), &it.min_level, &it.max_level]));
        return print(format, &json!(features), || table(&["feature", "level", "min level", "max level"], rows));
    };
    update(&mut client, level, true)?;
    if !args.dry_run {
        args.confirm.confirm(&format!("Releases without level {level} can then no longer start. Finalize it?"))?;
        update(&mut client, level, false)?;
    }
    let outcome = if args.dry_run { "can be finalized; nothing was changed" } else { "is finalized" };
    let value = json!({ "feature": FORMAT_FEATURE, "level": level, "dry_run": args.dry_run });
    print(format, &value, || format!("level {level} of {FORMAT_FEATURE} {outcome}\n"))
}

fn update(client: &mut Client, max_version_level: i16, validate_only: bool) -> Result<(), ClientError> {
    let update = FeatureUpdateKey { feature: FORMAT_FEATURE.to_owned(), max_version_level, ..Default::default() };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], validate_only, ..Default::default() };
    let response = client.call(&request)?;
    check(response.error_code, FORMAT_FEATURE, response.error_message.as_deref())
}
