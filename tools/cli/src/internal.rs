//! Hides internal topics from lists and counts. A command still changes them, and reports their problems.

use clap::Args;

/// Returns whether a topic is internal. Kafka does not flag all of its own topics, such as `__remote_log_metadata`.
pub(crate) fn is_internal(topic: &str) -> bool {
    topic.starts_with("__")
}

#[derive(Args, Clone, Copy)]
pub struct InternalArgs {
    /// Also show internal topics, whose names begin with two underscores
    #[arg(short, long)]
    internal: bool,
}

impl InternalArgs {
    pub(crate) fn shows(self, topic: &str) -> bool {
        self.internal || !is_internal(topic)
    }
}
