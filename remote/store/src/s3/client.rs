//! Executes single request attempts: listings and deletes with the AWS SDK, and the others with [`TransferClient`].
//!
//! SDK retries are disabled, so each HTTP request is counted once. If a store does not support batch deletes, each key
//! takes its own counted request. The `CreateSession` requests that S3 Express needs are not counted.
//!
//! The signing time is corrected from the store's responses, so a skewed host clock costs one rejected attempt.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aws_sdk_s3::config::interceptors::AfterDeserializationInterceptorContextRef;
use aws_sdk_s3::config::retry::{ReconnectMode, RetryConfig};
use aws_sdk_s3::config::{
    BehaviorVersion, ConfigBag, Credentials, IdentityCache, Intercept, Region, RequestChecksumCalculation,
    ResponseChecksumValidation, RuntimeComponents, SharedCredentialsProvider, StalledStreamProtectionConfig,
};
use aws_sdk_s3::error::{BoxError, ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::list_objects_v2::ListObjectsV2Output;
use aws_sdk_s3::operation::list_objects_v2::builders::ListObjectsV2FluentBuilder;
use aws_sdk_s3::types::{Delete, ObjectIdentifier};
use bytes::Bytes;
use sakia_remote::bucket_settings::BucketSettings;
use sakia_remote::cost::{StatusClass, StoreMetrics, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::CONCURRENT_DELETES_MAX;
use sakia_remote::request::{ListedObject, Listing, More, Put, StoreError};
use tokio::task::JoinSet;

use super::credentials::CachingProvider;
use super::directory::{Child, ChildPage, Walk};
use super::encryption::RequiredEncryption;
use super::location::BucketLocation;
use super::settings::ObservedSettings;
use super::signer::{RequestSigner, SessionProvider};
use super::transfer::TransferClient;
use super::{S3Config, S3Credentials, http};
use crate::classify::{HttpFailure, classify};
use crate::https;
use crate::threads::Client;
use crate::walk_cache::WalkCache;

/// The S3 client of one store thread.
#[derive(Clone)]
pub(super) struct S3Client {
    client: aws_sdk_s3::Client,
    transfers: Arc<TransferClient>,
    bucket: String,
    /// Whether the store has rejected a batch delete, so that keys must be deleted individually.
    deletes_individually: Arc<AtomicBool>,
    /// The listings in progress. Only directory buckets need this cache.
    walks: Option<Arc<WalkCache<Walk>>>,
    attempt_timeout: Duration,
    metrics: StoreMetrics,
}

impl S3Client {
    pub(super) fn new(
        config: &S3Config,
        location: &BucketLocation,
        encryption: RequiredEncryption,
        provider: CachingProvider,
        settings: ObservedSettings,
        metrics: StoreMetrics,
    ) -> Self {
        let http = https::client(config.attempt_timeout, Arc::clone(&location.trust));
        let mut builder = aws_sdk_s3::Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(location.region.clone()))
            .force_path_style(location.is_path_style)
            .use_fips(location.uses_fips)
            .use_dual_stack(location.uses_dual_stack)
            .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
            // `http::send` decides which connections to close.
            .retry_config(RetryConfig::disabled().with_reconnect_mode(ReconnectMode::ReuseAllConnections))
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
            .http_client(http::sdk_client(http.clone()));
        if let Some(endpoint) = &location.endpoint {
            builder = builder.endpoint_url(endpoint);
        }
        let credentials = match config.credentials.clone() {
            Some(S3Credentials { access_key, secret_key, session_token }) => SharedCredentialsProvider::new(
                Credentials::new(access_key, secret_key, session_token, None, "settings"),
            ),
            None => SharedCredentialsProvider::new(provider.clone()),
        };
        // The provider has its own cache, which it refreshes in the background.
        builder = builder.identity_cache(IdentityCache::no_cache()).credentials_provider(credentials.clone());
        let signer = Arc::new_cyclic(|signer| {
            let sdk_config = builder.express_credentials_provider(SessionProvider(signer.clone())).build();
            RequestSigner::new(location.clone(), aws_sdk_s3::Client::from_conf(sdk_config), credentials, provider)
        });
        Self {
            client: signer.sdk.clone(),
            transfers: Arc::new(TransferClient::new(config, http, signer, encryption, settings)),
            bucket: config.url.bucket.clone(),
            deletes_individually: Arc::default(),
            walks: config.url.is_directory_bucket().then(Arc::default),
            attempt_timeout: config.attempt_timeout,
            metrics,
        }
    }
}

impl Client for S3Client {
    fn with_metrics(&self, metrics: StoreMetrics) -> Self {
        Self { metrics, ..self.clone() }
    }

    async fn put(&self, put: Put) -> Result<(), StoreError> {
        self.transfers.put(put, &self.metrics).await
    }

    async fn get(&self, key: ObjectKey, range: Range<u64>) -> Result<Bytes, StoreError> {
        self.transfers.get(&key, range, &self.metrics).await
    }

    async fn settings(&self) -> Result<BucketSettings, StoreError> {
        Ok(self.transfers.settings.get())
    }

    async fn delete(&self, keys: Vec<ObjectKey>) -> Result<(), StoreError> {
        if self.deletes_individually.load(Ordering::Relaxed) {
            return self.delete_each(keys).await;
        }
        let identifiers = keys.iter().map(|key| {
            ObjectIdentifier::builder().key(key.as_str()).build().expect("the key is the only required field")
        });
        let delete = Delete::builder().set_objects(Some(identifiers.collect())).quiet(true).build();
        let delete = delete.expect("the object list is the only required field");
        let attempt = self.client.delete_objects().bucket(&self.bucket).delete(delete).send();
        let outcome = tokio::time::timeout(self.attempt_timeout, attempt).await;
        let status = match &outcome {
            Ok(Err(error)) => http::status_of(error),
            Ok(Ok(_)) | Err(_) => None,
        };
        let result = self.finish_attempt(Verb::Delete, outcome);
        if matches!(status, Some(400 | 405 | 501)) && matches!(result, Err(StoreError::Rejected { .. })) {
            self.delete_each(keys).await?;
            // Individual deletes succeeded, so the store rejected only the batch form.
            self.deletes_individually.store(true, Ordering::Relaxed);
            return Ok(());
        }
        let output = result?;
        let Some(error) = output.errors().iter().find(|error| error.code() != Some("NoSuchKey")) else { return Ok(()) };
        let text = format!("failed to delete an object: code {:?}, key {:?}", error.code(), error.key());
        match error.code() {
            // S3 checks the delete permission per key, so the request succeeds even if the permission is missing.
            code @ Some("AccessDenied") => Err(classify(HttpFailure { status: Some(403), code, text: &text })),
            _ => Err(StoreError::Transient { reason: text }),
        }
    }

    async fn list(&self, prefix: String, after: Option<ObjectKey>) -> Result<Listing, StoreError> {
        if let Some(walks) = &self.walks {
            return self.list_directory(walks, &prefix, after).await;
        }
        let after = after.map(|key| key.as_str().to_owned());
        let request = self.client.list_objects_v2().prefix(prefix).set_start_after(after);
        let mut token = None;
        loop {
            let output = self.page(request.clone().set_continuation_token(token)).await?;
            let objects: Vec<ListedObject> = listed(&output).collect();
            let more = if output.is_truncated() == Some(true) { More::Yes } else { More::No };
            // Skip empty pages, which the caller would mistake for the end of the listing.
            token = output.next_continuation_token;
            if token.is_none() || more == More::No || !objects.is_empty() {
                return Ok(Listing { objects, more });
            }
        }
    }
}

impl S3Client {
    /// Deletes keys with one request each, for stores that do not support batch deletes or that require a `Content-MD5`
    /// header, which the SDK no longer sends.
    ///
    /// Occasional failures are expected among a thousand requests, so failed keys are retried until a whole round
    /// fails.
    async fn delete_each(&self, mut keys: Vec<ObjectKey>) -> Result<(), StoreError> {
        while !keys.is_empty() {
            let mut requests = JoinSet::new();
            for key in keys.drain(..keys.len().min(CONCURRENT_DELETES_MAX)) {
                let client = self.clone();
                requests.spawn(async move { client.delete_one(&key).await.map_err(|error| (key, error)) });
            }
            let sent = requests.len();
            let mut failed = Vec::new();
            let mut last = Ok(());
            while let Some(outcome) = requests.join_next().await {
                if let Err((key, error)) = outcome.expect("a delete task does not panic") {
                    failed.push(key);
                    last = Err(error);
                }
            }
            if failed.len() == sent {
                return last;
            }
            keys.splice(..0, failed);
        }
        Ok(())
    }

    async fn delete_one(&self, key: &ObjectKey) -> Result<(), StoreError> {
        let attempt = self.client.delete_object().bucket(&self.bucket).key(key.as_str()).send();
        let outcome = tokio::time::timeout(self.attempt_timeout, attempt).await;
        match self.finish_attempt(Verb::Delete, outcome) {
            Ok(_) | Err(StoreError::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn list_directory(
        &self,
        walks: &WalkCache<Walk>,
        prefix: &str,
        after: Option<ObjectKey>,
    ) -> Result<Listing, StoreError> {
        let mut walk = match walks.take(prefix, after.as_ref()) {
            Some(walk) => walk,
            None => Walk::begin(self, prefix, after.as_ref()).await?,
        };
        let page = walk.page(self).await?;
        if let (More::Yes, Some(last)) = (page.more, page.objects.last()) {
            walks.insert(prefix, &last.key, walk);
        }
        Ok(page)
    }

    /// Lists one page of a directory's immediate children, starting at the continuation token if one is given.
    pub(super) async fn list_children(&self, dir: &str, token: Option<String>) -> Result<ChildPage, StoreError> {
        let request = self.client.list_objects_v2().delimiter("/").set_continuation_token(token);
        let output = self.page(request.set_prefix(Some(dir.to_owned()).filter(|name| !name.is_empty()))).await?;
        let dirs = output.common_prefixes().iter().filter_map(|dir| dir.prefix().map(ToOwned::to_owned));
        let children = dirs.map(Child::Dir).chain(listed(&output).map(Child::Object)).collect();
        let next = if output.is_truncated() == Some(true) { output.next_continuation_token() } else { None };
        Ok((children, next.map(ToOwned::to_owned)))
    }

    async fn page(&self, request: ListObjectsV2FluentBuilder) -> Result<ListObjectsV2Output, StoreError> {
        let attempt = request.bucket(&self.bucket).customize().interceptor(ListingEndCheck).send();
        let outcome = tokio::time::timeout(self.attempt_timeout, attempt).await;
        self.finish_attempt(Verb::List, outcome)
    }

    /// Counts the attempt and converts an SDK error into a [`StoreError`].
    fn finish_attempt<T, E: ProvideErrorMetadata + std::error::Error + 'static>(
        &self,
        verb: Verb,
        outcome: Result<Result<T, SdkError<E>>, tokio::time::error::Elapsed>,
    ) -> Result<T, StoreError> {
        let error = match outcome {
            Ok(Ok(output)) => {
                self.metrics.record_attempt(verb, StatusClass::Success);
                return Ok(output);
            }
            Ok(Err(error)) => error,
            Err(_) => {
                self.metrics.record_attempt(verb, StatusClass::NoResponse);
                return Err(StoreError::timeout(self.attempt_timeout));
            }
        };
        if let Some(session_error) = session_failure(&error) {
            // Session creation failed, so the request itself was never sent and is not counted.
            return Err(session_error.clone());
        }
        self.metrics.record_attempt(verb, http::status_of(&error).map_or(StatusClass::NoResponse, StatusClass::of));
        self.transfers.signer.discard_session_if_rejected(error.code());
        Err(self.transfers.signer.classify_sdk_error(&error))
    }
}

/// Fails a listing whose XML document is cut off, which the SDK would accept as a listing with fewer keys. HTTP does
/// not reveal the loss if the response has no length, or if a proxy has computed the length from what it received.
#[derive(Debug)]
struct ListingEndCheck;

impl Intercept for ListingEndCheck {
    fn name(&self) -> &'static str {
        "ListingEndCheck"
    }

    fn read_after_deserialization(
        &self,
        context: &AfterDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let body = context.response().body().bytes().unwrap_or_default();
        if context.output_or_error().is_ok() && !String::from_utf8_lossy(body).contains("</ListBucketResult>") {
            return Err("the listing is cut off".into());
        }
        Ok(())
    }
}

fn listed(output: &ListObjectsV2Output) -> impl Iterator<Item = ListedObject> {
    output.contents().iter().filter_map(|object| {
        Some(ListedObject {
            key: ObjectKey::new(object.key()?),
            length: u64::try_from(object.size().unwrap_or(0)).unwrap_or(0),
            modified_ms: object.last_modified().and_then(|at| at.to_millis().ok()).unwrap_or(i64::MAX),
        })
    })
}

/// Returns the error of [`SessionProvider`] in the source chain of `error`, if there is one.
fn session_failure<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a StoreError> {
    std::iter::successors(Some(error), |error| error.source()).find_map(|error| error.downcast_ref())
}
