//! What the console needs from the process that serves it.

use sakia_metadata::Image;

/// The state of the broker or controller that serves the console.
pub trait ConsoleNode {
    /// Calls `read` with the latest metadata image, unless the node has not loaded one.
    fn read_image(&self, read: &mut dyn FnMut(&Image));

    /// Returns whether the node is only a controller, is running, and knows no leader of the quorum.
    fn is_leaderless(&self) -> bool;
}

impl dyn ConsoleNode {
    /// Returns the result of `read`, or `None` if the node has not loaded the metadata.
    pub(crate) fn with_image<T>(&self, read: impl FnOnce(&Image) -> T) -> Option<T> {
        let mut read = Some(read);
        let mut result = None;
        self.read_image(&mut |image| result = read.take().map(|read| read(image)));
        result
    }
}
