//! Parses SCRAM users in the syntax of `kafka-storage format --add-scram`.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sakia_metadata::scram::{ScramChange, ScramCredential, ScramMechanism};

use super::{MAX_ITERATIONS, MIN_ITERATIONS, derive_credential, salt_password};
use crate::Secret;

/// One credential of a user that a controller creates in a cluster without SCRAM users.
#[derive(Clone, Debug)]
pub struct InitialScramUser {
    name: String,
    mechanism: ScramMechanism,
    source: CredentialSource,
}

#[derive(Clone, Debug)]
enum CredentialSource {
    /// The entry has a salt, so it determines the credential.
    Salted(ScramCredential),
    Password {
        password: Secret,
        iterations: u32,
    },
}

/// An invalid entry in a list of users. The message quotes nothing, because any part may belong to a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("entry {position} {problem}; expected SCRAM-SHA-256=[name=admin,password=...], with `;` between entries")]
pub struct InitialUserError {
    position: usize,
    problem: &'static str,
}

impl InitialScramUser {
    /// Parses entries of the form `MECHANISM=[key=value,...]` that are separated by semicolons. The keys are `name`,
    /// `password` or `saltedpassword`, `salt` and `iterations`. A salt and a salted password are in Base64.
    ///
    /// # Errors
    /// An [`InitialUserError`] with the position of the first invalid entry, counted from 1.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, InitialUserError> {
        let entries = text.split_inclusive("];").map(str::trim).filter(|entry| !entry.is_empty());
        let parse = |(index, entry): (usize, &str)| {
            let entry = entry.strip_suffix(';').unwrap_or(entry);
            Self::parse(entry).map_err(|problem| InitialUserError { position: index + 1, problem })
        };
        entries.enumerate().map(parse).collect()
    }

    fn parse(entry: &str) -> Result<Self, &'static str> {
        let parts = entry.strip_suffix(']').and_then(|entry| entry.split_once("=["));
        let (mechanism, options) = parts.ok_or("has no options in square brackets")?;
        let mechanism = ScramMechanism::from_name(mechanism).ok_or("has an unknown mechanism")?;
        let mut values = BTreeMap::new();
        for option in options.split(',') {
            let (key, value) = option.split_once('=').ok_or("has an option without `=`, or a value with a comma")?;
            let unquoted = value.strip_prefix('"').and_then(|value| value.strip_suffix('"')).unwrap_or(value);
            if unquoted.is_empty() || values.insert(key.trim(), unquoted).is_some() {
                return Err("has an empty or repeated option");
            }
        }
        let name = values.remove("name").ok_or("has no name")?.to_owned();
        let iterations = values.remove("iterations").map_or(Some(MIN_ITERATIONS), |value| value.parse().ok());
        let iterations = iterations.filter(|count| (MIN_ITERATIONS..=MAX_ITERATIONS).contains(count));
        let iterations = iterations.ok_or("has a number of iterations that is not between 4096 and 16384")?;
        let decode =
            |value: Option<&str>| value.map(|it| STANDARD.decode(it).or(Err("has invalid Base64"))).transpose();
        let salt = decode(values.remove("salt"))?;
        let salted_password = decode(values.remove("saltedpassword"))?;
        let password = values.remove("password").map(Secret::new);
        if !values.is_empty() {
            return Err("has an unknown option");
        }
        let salted = |salted_password: &[u8], salt: &[u8]| {
            CredentialSource::Salted(derive_credential(mechanism, salted_password, salt, iterations))
        };
        let source = match (password, salted_password, salt) {
            (Some(password), None, None) => CredentialSource::Password { password, iterations },
            (Some(password), None, Some(salt)) => {
                salted(&salt_password(mechanism, &password, &salt, iterations), &salt)
            }
            (None, Some(salted_password), Some(salt)) => salted(&salted_password, &salt),
            _ => return Err("needs either a password, or a saltedpassword and a salt"),
        };
        Ok(Self { name, mechanism, source })
    }

    /// Returns the change that creates the credential. `random_salt` is used unless the entry has a salt.
    pub fn to_change(&self, random_salt: &[u8]) -> ScramChange {
        let credential = match &self.source {
            CredentialSource::Salted(credential) => credential.clone(),
            CredentialSource::Password { password, iterations } => {
                let salted_password = salt_password(self.mechanism, password, random_salt, *iterations);
                derive_credential(self.mechanism, &salted_password, random_salt, *iterations)
            }
        };
        ScramChange { user: self.name.clone(), mechanism: self.mechanism, credential: Some(credential) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_a_password_give_the_same_credential() {
        let salted = STANDARD.encode(salt_password(ScramMechanism::Sha512, &Secret::new("a;b=]c"), b"salt", 4096));
        let text = format!(
            "SCRAM-SHA-512=[name=admin,password=a;b=]c]; SCRAM-SHA-512=[name=\"admin\",password=\"a;b=]c\",\
             salt=c2FsdA==];SCRAM-SHA-512=[name=admin,saltedpassword={salted},salt=c2FsdA==,iterations=4096];"
        );
        let users = InitialScramUser::parse_list(&text).unwrap();
        let expected = users[0].to_change(b"salt");
        assert_eq!((users.len(), expected.user.as_str()), (3, "admin"));
        assert!(users[1..].iter().all(|user| user.to_change(b"unused") == expected));
        assert!(!format!("{users:?}").contains("a;b"));
        assert!(InitialScramUser::parse_list(" ").unwrap().is_empty());
    }

    #[test]
    fn invalid_entry_is_reported_without_its_text() {
        for entry in [
            "hunter2",
            "SCRAM-SHA-1=[name=a,password=hunter2]",
            "SCRAM-SHA-256=[password=hunter2]",
            "SCRAM-SHA-256=[name=hunter2]",
            "SCRAM-SHA-256=[name=a,password=]",
            "SCRAM-SHA-256=[name=a,password=x,hunter2]",
            "SCRAM-SHA-256=[name=a,password=x,hunter2=y]",
            "SCRAM-SHA-256=[name=a,password=hunter2,iterations=4095]",
            "SCRAM-SHA-256=[name=a,password=hunter2,salt=!]",
            "SCRAM-SHA-256=[name=a,saltedpassword=hunter22]",
            "SCRAM-SHA-256=[name=a,password=hunter2] SCRAM-SHA-512=[name=a,password=hunter2]",
        ] {
            let error =
                InitialScramUser::parse_list(&format!("SCRAM-SHA-256=[name=a,password=b];{entry}")).unwrap_err();
            assert!(error.position == 2 && !error.to_string().contains("hunter2"), "{entry}: {error}");
        }
    }
}
