//! Distinguishes a corrupt object from a response that was corrupted in transit.
//!
//! A reader may give up records because of the former, so it needs two consecutive downloads with the same bytes.

use bytes::Bytes;
use sakia_remote::StoreError;

/// The number of invalid downloads after which the connection to the store counts as failing.
const DOWNLOADS_MAX: u32 = 8;

/// The downloads of one byte range that have failed validation.
#[derive(Default)]
pub struct CorruptionCheck {
    previous: Option<Bytes>,
    downloads: u32,
}

impl CorruptionCheck {
    /// Records an invalid download. Returns whether the object really has these bytes. If not, the caller downloads
    /// them again.
    ///
    /// # Errors
    /// [`StoreError::Transient`] if the downloads keep differing.
    pub fn confirm(&mut self, bytes: &Bytes) -> Result<bool, StoreError> {
        if self.previous.replace(bytes.clone()).as_ref() == Some(bytes) {
            return Ok(true);
        }
        self.downloads += 1;
        if self.downloads >= DOWNLOADS_MAX {
            let reason = "every download returns different bytes; check the network and any proxy".to_owned();
            return Err(StoreError::Transient { reason });
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_downloads_confirm_corruption() {
        let mut check = CorruptionCheck::default();
        let results = ["a", "b", "b"].map(|bytes| check.confirm(&Bytes::from(bytes)));
        assert_eq!(results, [Ok(false), Ok(false), Ok(true)]);
    }

    #[test]
    fn downloads_that_keep_differing_are_a_transient_failure() {
        let mut check = CorruptionCheck::default();
        for download in 1..DOWNLOADS_MAX {
            assert_eq!(check.confirm(&download.to_string().into()), Ok(false));
        }
        assert!(matches!(check.confirm(&Bytes::new()), Err(StoreError::Transient { .. })));
    }
}
