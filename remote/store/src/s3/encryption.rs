//! Requests server-side encryption for each PUT, and verifies that the store has applied it.
//!
//! Some S3-compatible stores ignore headers that they do not know. Once a response has not confirmed the encryption,
//! the client sends no further PUT, so that it does not keep writing unencrypted records.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_sdk_s3::operation::put_object::PutObjectOutput;
use aws_sdk_s3::operation::put_object::builders::PutObjectFluentBuilder;
use aws_sdk_s3::types::ServerSideEncryption;
use sakia_remote::request::StoreError;
use sakia_remote::url::Encryption;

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
    pub(super) fn apply(&self, request: PutObjectFluentBuilder) -> Result<PutObjectFluentBuilder, StoreError> {
        let Some(setting) = &self.setting else { return Ok(request) };
        if self.is_ignored_by_store.load(Ordering::Relaxed) {
            return Err(not_confirmed(setting));
        }
        let request = request.server_side_encryption(ServerSideEncryption::from(setting.algorithm()));
        Ok(match setting {
            Encryption::S3 => request,
            Encryption::Kms { key_id, bucket_key } => {
                request.set_ssekms_key_id(key_id.clone()).set_bucket_key_enabled(*bucket_key)
            }
        })
    }

    /// Checks the algorithm in a response. The key is not compared, because the response has the ARN of an alias's key.
    pub(super) fn verify(&self, response: &PutObjectOutput) -> Result<(), StoreError> {
        let Some(setting) = &self.setting else { return Ok(()) };
        if response.server_side_encryption().is_some_and(|applied| applied.as_str() == setting.algorithm()) {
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
