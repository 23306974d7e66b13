//! A credential that all threads share, and that can be replaced while the process runs.

use std::sync::{Arc, Mutex, PoisonError};

/// Clones refer to the same value.
pub struct Rotating<T>(Arc<Mutex<Arc<T>>>);

impl<T> Rotating<T> {
    pub fn new(value: T) -> Self {
        Self(Arc::new(Mutex::new(Arc::new(value))))
    }

    pub fn current(&self) -> Arc<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn replace(&self, value: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(value);
    }
}

impl<T> Clone for Rotating<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Default> Default for Rotating<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}
