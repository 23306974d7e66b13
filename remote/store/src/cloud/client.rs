//! Executes single request attempts through the `object_store` crate.
//!
//! Two operations can take several HTTP requests, each of which is counted. A delete is split because the stores accept
//! only 1 or 256 keys per request, and a listing reads several pages if no cached continuation token is close to its
//! start key.

use std::future::{Future, poll_fn};
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_core::Stream;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{Error, GetOptions, GetRange, ObjectStore, PutMode, PutOptions};
use sakia_io::sync::join::join_all;
use sakia_remote::bucket_settings::BucketSettings;
use sakia_remote::cost::{StoreMetrics, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::LIST_KEYS_MAX;
use sakia_remote::request::{CreateOnly, ListedObject, Listing, More, Put, StoreError};

use super::gcs_settings::GcsSettingsReader;
use super::http::Attempt;
use super::page_tokens::PageTokenCache;
use crate::threads::Client;

/// The number of keys per stream of deletions, which is the size of a batch on Azure. On GCS, one stream deletes only
/// ten keys at a time, which is slower than a busy broker uploads, so several streams run at once.
const DELETE_STREAM_KEYS: usize = 256;

/// How a store resumes a listing.
#[derive(Clone)]
pub(super) enum Pagination {
    /// The store can start listing after any key.
    StartAfterKey,
    /// The store can resume only from the continuation token of an earlier page.
    ContinuationToken(Arc<Mutex<PageTokenCache>>),
}

/// The GCS or Azure client of one store thread.
pub(super) struct CloudClient<S> {
    store: Arc<S>,
    pagination: Pagination,
    gcs_settings: Option<Arc<GcsSettingsReader>>,
    metrics: StoreMetrics,
}

/// One page of objects, and the continuation token if more follow.
type Page = (Vec<ListedObject>, Option<String>);

impl<S: ObjectStore + PaginatedListStore> CloudClient<S> {
    pub(super) fn new(store: S, pagination: Pagination, metrics: StoreMetrics) -> Self {
        Self { store: Arc::new(store), pagination, gcs_settings: None, metrics }
    }

    pub(super) fn with_gcs_settings(self, reader: GcsSettingsReader) -> Self {
        Self { gcs_settings: Some(Arc::new(reader)), ..self }
    }

    async fn attempt<T>(
        &self,
        verb: Verb,
        call: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, StoreError> {
        Attempt::new(verb, self.metrics.clone()).run(call).await
    }

    async fn page(&self, prefix: &str, from: PaginatedListOptions) -> Result<Page, StoreError> {
        let options = PaginatedListOptions { max_keys: Some(LIST_KEYS_MAX), ..from };
        let prefix = Some(prefix).filter(|prefix| !prefix.is_empty());
        let page = self.attempt(Verb::List, self.store.list_paginated(prefix, options)).await?;
        let objects = page.result.objects.into_iter().map(|object| ListedObject {
            key: ObjectKey::new(object.location.as_ref()),
            length: object.size,
            modified_ms: object.last_modified.timestamp_millis(),
        });
        Ok((objects.collect(), page.page_token))
    }

    /// Reads pages, starting from the nearest cached token, until one contains keys after `after`.
    async fn page_from_token(
        &self,
        tokens: &Mutex<PageTokenCache>,
        prefix: &str,
        after: Option<&ObjectKey>,
    ) -> Result<Page, StoreError> {
        let mut token = after.and_then(|after| lock(tokens).take(prefix, after));
        loop {
            let from = PaginatedListOptions { page_token: token, ..PaginatedListOptions::default() };
            let (mut objects, next) = self.page(prefix, from).await?;
            if let (Some(last), Some(next)) = (objects.last(), &next) {
                lock(tokens).insert(prefix, &last.key, next);
            }
            objects.retain(|object| after.is_none_or(|after| object.key > *after));
            if !objects.is_empty() || next.is_none() {
                return Ok((objects, next));
            }
            token = next;
        }
    }
}

impl<S: ObjectStore + PaginatedListStore> Client for CloudClient<S> {
    fn with_metrics(&self, metrics: StoreMetrics) -> Self {
        Self {
            store: Arc::clone(&self.store),
            pagination: self.pagination.clone(),
            gcs_settings: self.gcs_settings.clone(),
            metrics,
        }
    }

    async fn settings(&self) -> Result<BucketSettings, StoreError> {
        match &self.gcs_settings {
            Some(reader) => reader.read(&self.metrics).await,
            None => Ok(BucketSettings::default()),
        }
    }

    async fn put(&self, put: Put) -> Result<(), StoreError> {
        let path = path_of(&put.key)?;
        self.metrics.record_sent(put.length());
        let mode = if put.create_only == CreateOnly::Yes { PutMode::Create } else { PutMode::Overwrite };
        let parts = put.parts.into_iter().filter(|part| !part.is_empty()).collect();
        self.attempt(Verb::Put, self.store.put_opts(&path, parts, PutOptions::from(mode))).await.map(drop)
    }

    async fn get(&self, key: ObjectKey, range: Range<u64>) -> Result<Bytes, StoreError> {
        let path = path_of(&key)?;
        let options = GetOptions { range: Some(GetRange::Bounded(range)), ..GetOptions::default() };
        // The HTTP layer verifies that the response covers the whole range.
        self.attempt(Verb::Get, async { self.store.get_opts(&path, options).await?.bytes().await }).await
    }

    async fn delete(&self, keys: Vec<ObjectKey>) -> Result<(), StoreError> {
        let paths = keys.iter().map(path_of).collect::<Result<Vec<_>, _>>()?;
        let delete = |paths: Vec<Path>| async move {
            let mut outcomes = self.store.delete_stream(Box::pin(PathStream(paths.into_iter())));
            let mut failure = None;
            while let Some(outcome) = poll_fn(|context| outcomes.as_mut().poll_next(context)).await {
                match outcome {
                    Ok(_) | Err(Error::NotFound { .. }) => {}
                    Err(error) => failure = Some(error),
                }
            }
            failure.map_or(Ok(()), Err)
        };
        let deletions: Vec<_> = paths.chunks(DELETE_STREAM_KEYS).map(<[Path]>::to_vec).map(delete).collect();
        self.attempt(Verb::Delete, async { join_all(deletions).await.into_iter().collect() }).await
    }

    async fn list(&self, prefix: String, after: Option<ObjectKey>) -> Result<Listing, StoreError> {
        let (objects, next) = match &self.pagination {
            Pagination::StartAfterKey => {
                let offset = after.map(|key| key.as_str().to_owned());
                let mut from = PaginatedListOptions { offset, ..PaginatedListOptions::default() };
                loop {
                    let (objects, next) = self.page(&prefix, from.clone()).await?;
                    // Skip empty pages, which the caller would mistake for the end of the listing.
                    if !objects.is_empty() || next.is_none() {
                        break (objects, next);
                    }
                    from.page_token = next;
                }
            }
            Pagination::ContinuationToken(tokens) => self.page_from_token(tokens, &prefix, after.as_ref()).await?,
        };
        Ok(Listing { objects, more: if next.is_some() { More::Yes } else { More::No } })
    }
}

fn lock(tokens: &Mutex<PageTokenCache>) -> MutexGuard<'_, PageTokenCache> {
    tokens.lock().unwrap_or_else(PoisonError::into_inner)
}

fn path_of(key: &ObjectKey) -> Result<Path, StoreError> {
    Path::parse(key.as_str())
        .map_err(|error| StoreError::Rejected { reason: format!("invalid object key {key}: {error}") })
}

/// Adapts the paths to delete to the `Stream` that `object_store` expects.
struct PathStream(std::vec::IntoIter<Path>);

impl Stream for PathStream {
    type Item = object_store::Result<Path>;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Poll::Ready(self.0.next().map(Ok))
    }
}
