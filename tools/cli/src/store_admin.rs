//! `sakia store`: lists and deletes what clusters have left in an object store, and moves a cluster to a new location.
//!
//! Brokers never delete the objects of another cluster or of an earlier incarnation. These commands work on the store
//! alone, so they also work after the cluster that wrote the objects is gone.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use sakia_admin::format;
use sakia_io::random_u64;
use sakia_remote::key::normalize_prefix;
use sakia_remote::owner::record::{HistoryPoint, Owner, parse_takeover_token};
use sakia_remote::owner::{MARKER_CONTENTS, OWNERS_DIR, marker_key, parse_marker_name};
use sakia_remote::request::{CreateOnly, Put};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::open::OpenedStore;
use sakia_store::ownership::log::OwnershipLog;
use sakia_store::pages::{Pages, clock_ms, delete_all};
use sakia_tiered::with_retry;
use serde_json::json;

use crate::OutputArgs;
use crate::error::CliError;
use crate::output::{self, print, row, table};
use crate::progress::{Progress, Unit};
use crate::prompt::ConfirmArgs;
use crate::store::{block_on_shard, open};

/// A directory may be in use if it or its cluster's ownership log is newer. Running brokers rewrite that log and their
/// WAL labels every hour.
const IN_USE_WITHIN: Duration = Duration::from_hours(2);

const LIST_EXAMPLES: &str = "\
Examples:
  # Find out which clusters have objects under a prefix.
  sakia store list 's3://my-wal/prod?region=us-east-1'";

const DELETE_EXAMPLES: &str = "\
Examples:
  # Count the objects of a directory.
  sakia store delete 's3://my-wal/prod?region=us-east-1' jjxd8-aJtsBQ5oD8wX4Asg --dry-run
  # Delete them.
  sakia store delete 's3://my-wal/prod?region=us-east-1' jjxd8-aJtsBQ5oD8wX4Asg";

const CLAIM_EXAMPLES: &str = "\
Examples:
  # Let a cluster use a new bucket.
  sakia store claim 's3://new-wal/prod?region=us-east-1' \"$MARKER\"";

#[derive(Subcommand)]
pub enum StoreCommand {
    /// Show the directories under a prefix: one per cluster in tiered storage, and one per incarnation in a WAL bucket
    #[command(after_help = LIST_EXAMPLES)]
    List {
        /// URL of one store, as in remote.wal.storage.url or remote.log.storage.url
        url: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete a directory that another cluster or an earlier incarnation has left behind
    #[command(after_help = DELETE_EXAMPLES)]
    Delete(DeleteArgs),
    /// Give a location to a cluster whose brokers log that it does not belong to them
    #[command(after_help = CLAIM_EXAMPLES)]
    Claim {
        /// URL of the location
        url: String,
        /// The marker that the brokers log
        marker: String,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Args)]
pub struct DeleteArgs {
    /// URL of one store, as in remote.wal.storage.url or remote.log.storage.url
    url: String,
    /// A directory that `sakia store list` shows, or CLUSTER_ID/TOPIC_ID for one topic in tiered storage
    #[arg(allow_hyphen_values = true)]
    directory: String,
    /// Only count the objects
    #[arg(long)]
    dry_run: bool,
    /// Delete even ownership markers, or a directory of a cluster that was running in the last two hours
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The objects of one directory.
#[derive(Clone, Copy, Default)]
struct Usage {
    objects: u64,
    bytes: u64,
    /// By the store's clock.
    newest_ms: i64,
}

/// The contents of a prefix.
#[derive(Default)]
struct Survey {
    dirs: BTreeMap<String, Usage>,
    /// The cluster ID for each cluster ID and incarnation that an ownership marker names.
    clusters: BTreeMap<String, String>,
    now_ms: i64,
}

pub(crate) fn run(command: StoreCommand) -> Result<(), CliError> {
    match command {
        StoreCommand::List { url, output } => list(&url, &output),
        StoreCommand::Delete(args) => delete(&args),
        StoreCommand::Claim { url, marker, output } => claim(&url, &marker, &output),
    }
}

fn list(url: &str, output: &OutputArgs) -> Result<(), CliError> {
    let progress = Progress::new(output.format(), "listing objects", Unit::Items, None);
    let found = with_store(url, async move |store, root| survey(&*store, &root, "", progress).await)?;
    let entry = |(name, usage): (&String, &Usage)| {
        let cluster = found.cluster_of(name);
        let Usage { objects, bytes, newest_ms } = usage;
        json!({ "directory": name, "cluster": cluster, "objects": objects, "bytes": bytes, "newest_ms": newest_ms })
    };
    print(output.format(), &found.dirs.iter().map(entry).collect(), || {
        let rows = found.dirs.iter().map(|(name, usage)| {
            let age = format::duration(found.age(usage));
            row([name, &output::or_none(found.cluster_of(name)), &usage.objects, &usage.bytes, &format!("{age} ago")])
        });
        table(&["DIRECTORY", "CLUSTER", "OBJECTS", "BYTES", "LAST WRITE"], rows)
    })
}

fn delete(args: &DeleteArgs) -> Result<(), CliError> {
    let DeleteArgs { url, directory, dry_run, force, confirm, output } = args;
    let dir = normalize_prefix(directory);
    if dir_of(&dir).is_none() {
        return Err(CliError::invalid("name one of the directories that `sakia store list` shows"));
    }
    let within = dir.clone();
    let progress = Progress::new(output.format(), "listing objects", Unit::Items, None);
    let found = with_store(url, async move |store, root| survey(&*store, &root, &within, progress).await)?;
    let Some(usage) = found.dirs.values().next() else {
        return Err(CliError::failed(format!("{url} has no objects in {dir}")));
    };
    let summary = format!("{} objects ({} bytes) in {dir}", usage.objects, usage.bytes);
    let value = json!({ "directory": dir, "objects": usage.objects, "bytes": usage.bytes, "dry_run": dry_run });
    let objection = if *force { None } else { objection_to_deleting(url, &dir, found.age(usage), output)? };
    let objection = objection.map(|reason| format!("{reason}; --force deletes it anyway"));
    if *dry_run {
        let condition = objection.map_or_else(String::new, |objection| format!(", but {objection}"));
        return print(output.format(), &value, || format!("would delete {summary}{condition}\n"));
    }
    if let Some(objection) = objection {
        return Err(CliError::failed(objection));
    }
    confirm.confirm(&format!("Delete {summary}?"))?;
    let progress = Progress::new(output.format(), &format!("deleting {summary}"), Unit::None, None);
    with_store(url, async move |store, root| {
        with_retry(async || delete_all(&*store, &format!("{root}{dir}")).await).await
    })?;
    drop(progress);
    print(output.format(), &value, || format!("deleted {summary}\n"))
}

/// Returns why a cluster may still need a directory that was last written `age` ago.
fn objection_to_deleting(url: &str, dir: &str, age: Duration, output: &OutputArgs) -> Result<Option<String>, CliError> {
    // A cluster that is only stopped needs its markers too, however old they are.
    if dir.split('/').next() == Some(OWNERS_DIR) {
        return Ok(Some(format!("a cluster cannot use the store without its markers in {dir}")));
    }
    if age < IN_USE_WITHIN {
        return Ok(Some(format!("{dir} was written in the last two hours, so a running cluster may need it")));
    }
    let progress = Progress::new(output.format(), "listing objects", Unit::Items, None);
    let within = format!("{OWNERS_DIR}/");
    let owners = with_store(url, async move |store, root| survey(&*store, &root, &within, progress).await)?;
    if owners.dirs.is_empty() {
        return Ok(Some(format!("{url} is not the prefix of any cluster, so it does not show who uses {dir}")));
    }
    // Tiered segments and the backups of compacted topics stay unchanged for as long as their topics are idle.
    let cluster_id = dir.strip_prefix("backups/").unwrap_or(dir).split('/').next().unwrap_or_default();
    let mut own_dirs = owners.dirs.iter().filter(|(name, _)| owners.cluster_of(name) == Some(cluster_id));
    let is_running = own_dirs.any(|(_, usage)| owners.age(usage) < IN_USE_WITHIN);
    Ok(is_running.then(|| format!("{dir} belongs to cluster {cluster_id}, which was running in the last two hours")))
}

fn claim(url: &str, marker: &str, output: &OutputArgs) -> Result<(), CliError> {
    let (cluster_id, next) = if let Some((cluster_id, _)) = parse_marker_name(marker) {
        let marker = marker.to_owned();
        with_store(url, async move |store, root| {
            let parts = vec![Bytes::from_static(MARKER_CONTENTS)];
            store.put(Put { key: marker_key(&root, &marker), parts, create_only: CreateOnly::No }).await
        })?;
        (cluster_id, "")
    } else if let Some((cluster_id, store_name, point)) = parse_takeover_token(marker) {
        let _progress = Progress::new(output.format(), "checking that no cluster uses the store", Unit::None, None);
        take_over(url, cluster_id.to_owned(), store_name.to_owned(), point)?;
        (cluster_id, "; restart its brokers when they exit")
    } else {
        return Err(CliError::invalid(format!("{marker:?} is not an ownership marker; copy it from a broker's log")));
    };
    let value = json!({ "url": url, "cluster": cluster_id });
    print(output.format(), &value, || format!("{url} now belongs to cluster {cluster_id}{next}\n"))
}

/// Passes a store from one history of a cluster to the one that contains `point`.
fn take_over(url: &str, cluster_id: String, store_name: String, point: HistoryPoint) -> Result<(), CliError> {
    let is_passed = with_store(url, async move |store, root| {
        let log = OwnershipLog::new(store, &root, &cluster_id, &store_name);
        let Some(latest) = with_retry(async || log.read().await).await? else { return Ok(None) };
        match with_retry(async || log.wait_until_vacant(latest.clone()).await).await? {
            Some(vacant) => with_retry(async || log.pass_to(&vacant, Owner::Successor(point)).await).await.map(Some),
            None => Ok(Some(false)),
        }
    })?;
    match is_passed {
        Some(true) => Ok(()),
        Some(false) => Err(CliError::failed(format!("a running cluster owns {url}; stop all its nodes first"))),
        None => Err(CliError::invalid(format!("{url} is not the store for which the brokers have logged this marker"))),
    }
}

/// Opens the store and calls `work` with it and with its normalized prefix.
fn with_store<T: Send + 'static>(
    url: &str,
    work: impl AsyncFnOnce(Rc<dyn ObjectStore>, String) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, CliError> {
    let OpenedStore { store, prefix, .. } = open(url)?;
    let result = block_on_shard(move || async move { work(Rc::new(store), normalize_prefix(&prefix)).await })?;
    result.map_err(|error| CliError::failed(format!("{url}: {error}")))
}

/// Sums the objects below `root` whose relative keys start with `within`, by directory.
async fn survey(store: &dyn ObjectStore, root: &str, within: &str, progress: Progress) -> Result<Survey, StoreError> {
    let mut found = Survey::default();
    let prefix = format!("{root}{within}");
    let mut pages = Pages::new(store, &prefix);
    while let Some(page) = pages.next().await? {
        for object in &page {
            progress.advance(1);
            let name = object.key.as_str().strip_prefix(root).unwrap_or_default();
            if let Some((cluster_id, incarnation)) = parse_marker_name(name) {
                let dirs = [cluster_id.to_owned(), incarnation.to_string()];
                found.clusters.extend(dirs.map(|dir| (dir, cluster_id.to_owned())));
            }
            let Some(dir) = dir_of(name) else { continue };
            let usage = found.dirs.entry(dir.to_owned()).or_default();
            usage.objects += 1;
            usage.bytes += object.length;
            usage.newest_ms = usage.newest_ms.max(object.modified_ms);
        }
    }
    // Another run of this command would delete an object with the same key.
    found.now_ms = clock_ms(store, ObjectKey::new(&format!("{root}probe/now-{:016x}", random_u64()))).await?;
    Ok(found)
}

/// Returns the directory of one cluster or incarnation that contains the key `name`, which is relative to the prefix.
fn dir_of(name: &str) -> Option<&str> {
    // These directories are shared, and have one for each cluster ID and incarnation.
    let depth = if [OWNERS_DIR, "backups"].contains(&name.split('/').next()?) { 3 } else { 1 };
    name.match_indices('/').nth(depth - 1).map(|(end, _)| &name[..end])
}

impl Survey {
    fn cluster_of<'a>(&'a self, dir: &'a str) -> Option<&'a str> {
        dir.split('/').nth(1).or_else(|| self.clusters.get(dir).map(String::as_str))
    }

    fn age(&self, usage: &Usage) -> Duration {
        Duration::from_millis(u64::try_from(self.now_ms - usage.newest_ms).unwrap_or(0))
    }
}
