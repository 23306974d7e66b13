//! Sets, lists and deletes the SCRAM credentials of users (KIP-554). A password never leaves the client.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_metadata::scram::ScramMechanism;
use sakia_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use sakia_protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use sakia_security::Secret;
use sakia_security::sasl::scram::salt_password;

use crate::{Client, ClientError, check, secure_random};

const SALT_BYTES: usize = 32;

/// The mechanisms of each user, with their numbers of iterations.
pub type ScramUsers = BTreeMap<String, BTreeMap<ScramMechanism, i32>>;

impl Client {
    /// Returns all users that have a SCRAM credential.
    pub fn scram_users(&mut self) -> Result<ScramUsers, ClientError> {
        let response = self.call(&DescribeUserScramCredentialsRequest { users: None })?;
        check(response.error_code, "listing users", response.error_message.as_deref())?;
        let mut users = ScramUsers::new();
        for result in response.results {
            check(result.error_code, &format!("user {}", result.user), result.error_message.as_deref())?;
            let known = result.credential_infos.iter().filter_map(|credential| {
                Some((ScramMechanism::from_code(credential.mechanism)?, credential.iterations))
            });
            users.insert(result.user, known.collect());
        }
        Ok(users)
    }

    /// Creates or replaces the credential of a user for one mechanism, with a new random salt.
    pub fn set_scram_password(
        &mut self,
        user: &str,
        mechanism: ScramMechanism,
        password: &Secret,
        iterations: u32,
    ) -> Result<(), ClientError> {
        let salt: [u8; SALT_BYTES] = secure_random();
        let upsertion = ScramCredentialUpsertion {
            name: user.to_owned(),
            mechanism: mechanism as i8,
            iterations: i32::try_from(iterations).unwrap_or(i32::MAX),
            salt: Bytes::copy_from_slice(&salt),
            salted_password: salt_password(mechanism, password, &salt, iterations).into(),
        };
        self.alter_scram(&AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions: vec![upsertion] })
    }

    /// Deletes the credential of a user for one mechanism.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, with `RESOURCE_NOT_FOUND` if there is no such credential.
    pub fn delete_scram_password(&mut self, user: &str, mechanism: ScramMechanism) -> Result<(), ClientError> {
        let deletion = ScramCredentialDeletion { name: user.to_owned(), mechanism: mechanism as i8 };
        self.alter_scram(&AlterUserScramCredentialsRequest { deletions: vec![deletion], upsertions: Vec::new() })
    }

    /// Sends one change. Kafka rejects a request that changes a user twice, even for different mechanisms.
    fn alter_scram(&mut self, request: &AlterUserScramCredentialsRequest) -> Result<(), ClientError> {
        for result in self.call(request)?.results {
            check(result.error_code, &format!("user {}", result.user), result.error_message.as_deref())?;
        }
        Ok(())
    }
}
