//! Hides internal topics from lists and counts. A command still changes them, and reports their problems.

use clap::Args;
use sakia_config::internal_topics::is_internal;

#[derive(Args, Clone, Copy)]
pub struct InternalArgs {
    /// Also show internal topics, such as __consumer_offsets
    #[arg(short, long)]
    internal: bool,
}

impl InternalArgs {
    pub(crate) fn shows(self, topic: &str) -> bool {
        self.internal || !is_internal(topic)
    }
}
