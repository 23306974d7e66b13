//! Handles AlterUserScramCredentials and DescribeUserScramCredentials (KIP-554).

use std::collections::BTreeMap;

use sakia_io::maybe_yield;
use sakia_metadata::Image;
use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::scram::{ScramChange, ScramCredential, ScramCredentials, ScramMechanism};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use sakia_protocol::messages::describe_user_scram_credentials::{
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use sakia_security::sasl::scram::{MAX_ITERATIONS, MIN_ITERATIONS, derive_credential};

use super::{check_change_count, check_name_length};
use crate::command::AlterScramCredentials;
use crate::limits::SCRAM_SALT_BYTES_MAX;
use crate::server::{AdminContext, ApiError, error_fields};

/// The change or the error of each user in a request.
type Outcomes = BTreeMap<String, Result<ScramChange, ApiError>>;

/// Builds the DescribeUserScramCredentials response of a node. It contains no salt or key.
pub fn describe_user_scram_credentials(
    body: DescribeUserScramCredentialsRequest,
    image: &Image,
) -> DescribeUserScramCredentialsResponse {
    let users = body.users.unwrap_or_default();
    if users.len() > ClusterLimit::SecurityEntries.initial_value().max(image.scram_credentials.len()) {
        let error_message = Some("The request names more users than a cluster can have.".to_owned());
        let error_code = ErrorCode::InvalidRequest.code();
        return DescribeUserScramCredentialsResponse { error_code, error_message, ..Default::default() };
    }
    let mut counts = BTreeMap::<String, usize>::new();
    if users.is_empty() {
        counts.extend(image.scram_credentials.keys().map(|user| (user.clone(), 1)));
    }
    for user in users {
        *counts.entry(user.name).or_default() += 1;
    }
    let info = |(mechanism, credential): (&ScramMechanism, &ScramCredential)| CredentialInfo {
        mechanism: *mechanism as i8,
        iterations: credential.iterations.cast_signed(),
    };
    let describe = |(user, count): (String, usize)| {
        let (error, message) = match image.scram_credentials.get(&user) {
            _ if count > 1 => (
                ErrorCode::DuplicateResource,
                "Cannot describe SCRAM credentials for the same user twice in a single request",
            ),
            None => (ErrorCode::ResourceNotFound, "Attempt to describe a user credential that does not exist"),
            Some(credentials) => {
                let credential_infos = credentials.iter().map(info).collect();
                let error_message = Some(String::new());
                return DescribeUserScramCredentialsResult { user, error_code: 0, error_message, credential_infos };
            }
        };
        let ApiError { code, message, .. } = ApiError::with_message(error, format!("{message}: {user}"));
        let error_code = code.code();
        DescribeUserScramCredentialsResult { user, error_code, error_message: message, credential_infos: Vec::new() }
    };
    let results = counts.into_iter().map(describe).collect();
    DescribeUserScramCredentialsResponse { error_message: Some(String::new()), results, ..Default::default() }
}

pub(crate) async fn alter(
    context: &AdminContext<'_>,
    body: &AlterUserScramCredentialsRequest,
) -> Result<AlterUserScramCredentialsResponse, ApiError> {
    context.controller.ensure_active().await?;
    check_change_count(body.deletions.len() + body.upsertions.len())?;
    let mut outcomes = Outcomes::new();
    for deletion in &body.deletions {
        maybe_yield().await;
        record(&mut outcomes, &deletion.name, parse_deletion(deletion, &context.controller.image().scram_credentials));
    }
    for upsertion in &body.upsertions {
        record(&mut outcomes, &upsertion.name, parse_upsertion(upsertion));
        maybe_yield().await;
    }
    let changes: Vec<_> = outcomes.values().flatten().cloned().collect();
    if !changes.is_empty() {
        let command = AlterScramCredentials { changes }.into();
        context.controller.dry_run(&command)?;
        for ScramChange { user, mechanism, credential } in outcomes.values().flatten() {
            maybe_yield().await;
            let verb = if credential.is_some() { "set" } else { "deleted" };
            context.audit(format_args!("{verb} the {} credential of user {user}", mechanism.name()));
        }
        context.controller.propose(command).await?;
    }
    let result = |(user, outcome)| {
        let (error_code, error_message) = error_fields(outcome);
        AlterUserScramCredentialsResult { user, error_code, error_message }
    };
    Ok(AlterUserScramCredentialsResponse { throttle_time_ms: 0, results: outcomes.into_iter().map(result).collect() })
}

/// Adds the outcome of one entry. As in Kafka, a user's first error stays, and a second entry of a user is an error.
fn record(outcomes: &mut Outcomes, user: &str, outcome: Result<ScramChange, ApiError>) {
    let outcome = match outcomes.get(user) {
        None => outcome,
        Some(Err(_)) => return,
        Some(Ok(_)) => {
            let message = "A user credential cannot be altered twice in the same request";
            Err(ApiError::with_message(ErrorCode::DuplicateResource, message))
        }
    };
    outcomes.insert(user.to_owned(), outcome);
}

fn parse_mechanism(user: &str, code: i8) -> Result<ScramMechanism, ApiError> {
    if user.is_empty() {
        return Err(unacceptable("Username must not be empty"));
    }
    let unknown = || ApiError::with_message(ErrorCode::UnsupportedSaslMechanism, "Unknown SCRAM mechanism");
    ScramMechanism::from_code(code).ok_or_else(unknown)
}

fn parse_deletion(deletion: &ScramCredentialDeletion, existing: &ScramCredentials) -> Result<ScramChange, ApiError> {
    let mechanism = parse_mechanism(&deletion.name, deletion.mechanism)?;
    if !existing.get(&deletion.name).is_some_and(|credentials| credentials.contains_key(&mechanism)) {
        let message = "Attempt to delete a user credential that does not exist";
        return Err(ApiError::with_message(ErrorCode::ResourceNotFound, message));
    }
    Ok(ScramChange { user: deletion.name.clone(), mechanism, credential: None })
}

fn parse_upsertion(upsertion: &ScramCredentialUpsertion) -> Result<ScramChange, ApiError> {
    let ScramCredentialUpsertion { name, salt, salted_password, .. } = upsertion;
    let mechanism = parse_mechanism(name, upsertion.mechanism)?;
    let iterations = u32::try_from(upsertion.iterations).unwrap_or(0);
    if iterations < MIN_ITERATIONS {
        return Err(unacceptable("Too few iterations"));
    }
    if iterations > MAX_ITERATIONS {
        return Err(unacceptable("Too many iterations"));
    }
    check_name_length(name)?;
    if salt.len() > SCRAM_SALT_BYTES_MAX || !(1..=SCRAM_SALT_BYTES_MAX).contains(&salted_password.len()) {
        return Err(unacceptable(&format!(
            "The salted password must not be empty. Neither it nor the salt can be longer than {SCRAM_SALT_BYTES_MAX} \
             bytes."
        )));
    }
    let credential = derive_credential(mechanism, salted_password, salt, iterations);
    Ok(ScramChange { user: name.clone(), mechanism, credential: Some(credential) })
}

fn unacceptable(message: &str) -> ApiError {
    ApiError::with_message(ErrorCode::UnacceptableCredential, message)
}
