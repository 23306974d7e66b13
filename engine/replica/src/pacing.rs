//! Yielding in loops over the partitions of a Produce or Fetch request.

/// The number of entries between two readings of the clock. An ordinary request has fewer, and reads none.
const ENTRIES_PER_CHECK: usize = 32;

/// Yields before some entries of a loop if the task has used up its time slice. `position` counts the entries.
pub async fn pace(position: usize) {
    if position % ENTRIES_PER_CHECK == ENTRIES_PER_CHECK - 1 {
        sakia_io::maybe_yield().await;
    }
}
