//! Empties a journal's files, so that records which have been deleted from their logs do not remain in them.
//!
//! Reuse alone has no time limit: an idle journal overwrites nothing, and a busy one may need only some of its files. A
//! purge marks every file as stale, has the logs write their segments, and truncates each file once it is free.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sleep;

use super::Journal;
use super::format::RecordBuilder;
use crate::limits::JOURNAL_PURGE_INTERVAL;

/// How often a purge checks whether the logs have written their segments.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(journal: Rc<Journal>) {
    loop {
        journal.has_new_entries.wait().await;
        sleep(JOURNAL_PURGE_INTERVAL).await;
        journal.files.borrow_mut().mark_stale();
        while journal.files.borrow().has_stale() {
            if journal.keeps_all_records.get() || journal.check_not_failed().is_err() {
                return;
            }
            if let Err(error) = truncate_free_files(&journal).await {
                return journal.fail("truncation", Rc::new(error), std::iter::empty());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn truncate_free_files(journal: &Journal) -> io::Result<()> {
    loop {
        let write_guard = journal.write_lock.lock().await;
        // A purge needs space before it frees any, and commits would wait behind it.
        if journal.keeps_all_records.get() || journal.disk_full.is_raised() {
            return Ok(());
        }
        journal.files.borrow_mut().reclaim();
        let stale = journal.files.borrow_mut().begin_purge();
        let Some(file) = stale else {
            // The current file is always live, so the journal has to leave it.
            if journal.files.borrow().is_current_stale() && journal.begin_next_file().await? {
                continue;
            }
            return Ok(());
        };
        // This empty record declares the file's records obsolete.
        journal.write_record(&mut RecordBuilder::default()).await?;
        // Freeing blocks can be slow, and commits must not wait for it.
        drop(write_guard);
        match file.truncate(0).await {
            Ok(()) => journal.files.borrow_mut().end_purge(false),
            Err(error) if journal.disk_full.raise_on(&error) => {
                journal.files.borrow_mut().end_purge(true);
                return Ok(());
            }
            Err(error) => return Err(error),
        }
    }
}
