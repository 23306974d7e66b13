//! Detects changes of the ACLs in constant time.

use std::sync::{Arc, Weak};

use sakia_metadata::acl::Acls;

/// Remembers which ACLs it has last seen.
///
/// `Arc::make_mut` moves a value that has a weak reference to a new address, which reveals the change. A strong
/// reference would make it copy all ACLs.
#[derive(Default)]
pub struct AclWatcher(Weak<Acls>);

impl AclWatcher {
    /// Returns whether `acls` may differ from those of the previous call. The first call returns `true`.
    pub fn has_changed(&mut self, acls: &Arc<Acls>) -> bool {
        let has_changed = !std::ptr::eq(self.0.as_ptr(), Arc::as_ptr(acls));
        if has_changed {
            self.0 = Arc::downgrade(acls);
        }
        has_changed
    }
}
