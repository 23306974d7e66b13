//! Requests server-side encryption for each PUT, and verifies that the store has applied it.
//!
//! Some S3-compatible stores ignore headers that they do not know. Once a response has not confirmed the encryption,
//! the client sends no further PUT, so that it does not keep writing unencrypted records.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sakia_remote::request::StoreError;
use sakia_remote::url::Encryption;

use super::signer::Headers;

/// The encryption that a store's URL requires. Clones share their state.
#[derive(Clone)]
pub(super) struct RequiredEncryption {
    setting: Option<Encryption>,
    is_ignored_by_store: Arc<AtomicBool>,
}

impl RequiredEncryption {
    pub(super) fn new(setting: Option<Encryption>) -> Self {
        Self { setting, is_ignored_by_store: Arc::default() }
    }

    /// Adds the headers to a request, unless the store is known to ignore them.
    pub(super) fn apply(&self, headers: &mut Headers) -> Result<(), StoreError> {
        let Some(setting) = &self.setting else { return Ok(()) };
        if self.is_ignored_by_store.load(Ordering::Relaxed) {
            return Err(not_confirmed(setting));
        }
        headers.push(("x-amz-server-side-encryption", setting.algorithm().to_owned()));
        if let Encryption::Kms { key_id, bucket_key } = setting {
            headers.extend(key_id.clone().map(|id| ("x-amz-server-side-encryption-aws-kms-key-id", id)));
            headers
                .extend(bucket_key.map(|is_on| ("x-amz-server-side-encryption-bucket-key-enabled", is_on.to_string())));
        }
        Ok(())
    }

    /// Checks the algorithm in a response. The key is not compared, because the response has the ARN of an alias's key.
    pub(super) fn verify(&self, algorithm: Option<&str>) -> Result<(), StoreError> {
        let Some(setting) = &self.setting else { return Ok(()) };
        if algorithm == Some(setting.algorithm()) {
            return Ok(());
        }
        self.is_ignored_by_store.store(true, Ordering::Relaxed);
        Err(not_confirmed(setting))
    }
}

fn not_confirmed(setting: &Encryption) -> StoreError {
    let reason = format!(
        "the store did not confirm server-side encryption with {}, so nothing more is written to it; enable that \
         encryption in the store or remove `sse` from the URL, and restart",
        setting.algorithm()
    );
    StoreError::Rejected { reason }
}
