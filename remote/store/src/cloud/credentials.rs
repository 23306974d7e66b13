//! Puts a [`CredentialCache`] in front of the credential providers of `object_store`.
//!
//! Those providers renew a token about five minutes before it expires. On their own they would do so within a request,
//! fail that request if the renewal fails, and never read a key file again.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use object_store::CredentialProvider;
use tracing::warn;

use crate::credentials::{CredentialCache, CredentialSource, Rejections, SourceError};

/// How long a token is assumed to stay valid after its provider has returned it. The providers do not reveal the
/// expiry, but they try to renew a token that has less time left than this, and fail if they cannot.
const ASSUMED_VALIDITY: Duration = Duration::from_mins(5);

/// The time between two loads. They are cheap, because a provider caches its token until a renewal is due.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

/// Returns a provider that refreshes in the background. `build` creates the underlying provider, and is called again
/// after one of `key_files` has changed or the store has rejected the credentials.
pub(super) fn cached<C: Send + Sync + 'static>(
    bucket: &str,
    key_files: Vec<PathBuf>,
    rejections: Arc<Rejections>,
    build: impl Fn() -> object_store::Result<Provider<C>> + Send + 'static,
) -> object_store::Result<Provider<C>> {
    let contents = read_all(&key_files);
    let source = RebuildingSource { provider: build()?, build: Box::new(build), key_files, contents };
    Ok(Arc::new(CredentialCache::new(bucket, source, rejections)))
}

fn read_all(files: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    files.iter().map(|path| sakia_io::user_file::read(path).ok()).collect()
}

struct RebuildingSource<C> {
    provider: Provider<C>,
    build: Box<dyn Fn() -> object_store::Result<Provider<C>> + Send>,
    key_files: Vec<PathBuf>,
    /// The contents of `key_files` at the latest call of `build`.
    contents: Vec<Option<Vec<u8>>>,
}

impl<C: Send + Sync + 'static> CredentialSource for RebuildingSource<C> {
    type Credentials = Arc<C>;

    fn reload_delay(_: Option<SystemTime>) -> Duration {
        POLL_INTERVAL
    }

    async fn load(&mut self, was_rejected: bool) -> Result<(Arc<C>, Option<SystemTime>), SourceError> {
        let key_files = self.key_files.clone();
        let contents = tokio::task::spawn_blocking(move || read_all(&key_files)).await?;
        let is_changed = contents != self.contents;
        if was_rejected || is_changed {
            self.contents = contents;
            let built = (self.build)();
            match built {
                Ok(provider) => {
                    // A rejection may have had another cause, so it must not cost a token that cannot be replaced.
                    if is_changed || provider.get_credential().await.is_ok() {
                        self.provider = provider;
                    }
                }
                Err(error) => warn!(%error, "failed to read the changed key of a bucket; keeping the previous one"),
            }
        }
        let credential = self.provider.get_credential().await?;
        Ok((credential, Some(SystemTime::now() + ASSUMED_VALIDITY)))
    }
}

#[async_trait]
impl<C: Send + Sync + 'static> CredentialProvider for CredentialCache<Arc<C>> {
    type Credential = C;

    async fn get_credential(&self) -> object_store::Result<Arc<C>> {
        self.get().await.map_err(|error| object_store::Error::Generic { store: "credentials", source: error.into() })
    }
}

#[cfg(test)]
mod tests {
    use object_store::StaticCredentialProvider;

    use super::*;

    #[test]
    fn changed_key_file_replaces_the_key_unless_it_is_unusable() {
        let path = std::env::temp_dir().join(format!("sakia-key-{}", std::process::id()));
        let file = path.clone();
        let build = move || -> object_store::Result<Provider<String>> {
            let unreadable = |error: std::io::Error| object_store::Error::Generic { store: "", source: error.into() };
            Ok(Arc::new(StaticCredentialProvider::new(std::fs::read_to_string(&file).map_err(unreadable)?)))
        };
        let provider = Arc::new(StaticCredentialProvider::new("first".to_owned()));
        let key_files = vec![path.clone()];
        let mut source = RebuildingSource { provider, build: Box::new(build), key_files, contents: vec![None] };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut load = || runtime.block_on(source.load(false)).unwrap().0;
        assert_eq!(*load(), "first");
        std::fs::write(&path, "second").unwrap();
        assert_eq!(*load(), "second");
        std::fs::remove_file(&path).unwrap();
        assert_eq!(*load(), "second");
    }

    #[derive(Debug)]
    struct UnavailableProvider;

    #[async_trait]
    impl CredentialProvider for UnavailableProvider {
        type Credential = String;

        async fn get_credential(&self) -> object_store::Result<Arc<String>> {
            Err(object_store::Error::Generic { store: "", source: "down".into() })
        }
    }

    #[test]
    fn token_has_an_expiry_and_outlasts_a_rejection_during_an_outage() {
        let build = || -> object_store::Result<Provider<String>> { Ok(Arc::new(UnavailableProvider)) };
        let provider = Arc::new(StaticCredentialProvider::new("first".to_owned()));
        let mut source = RebuildingSource { provider, build: Box::new(build), key_files: vec![], contents: vec![] };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (token, expiry) = runtime.block_on(source.load(true)).unwrap();
        assert_eq!(*token, "first");
        assert!(expiry.is_some());
    }
}
