//! The states of transactions, as ListTransactions and DescribeTransactions name them.

/// The state of a transaction that its producer can still extend, commit or abort.
pub const ONGOING: &str = "Ongoing";

/// The states in which a transaction has partitions without a marker, and holds back their last stable offsets.
pub const OPEN_STATES: [&str; 4] = [ONGOING, "PrepareCommit", "PrepareAbort", "PrepareEpochFence"];
