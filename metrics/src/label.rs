//! Converts client-supplied bytes into label values.
//!
//! A label value is valid UTF-8 of at most [`LABEL_BYTES_MAX`] bytes, and the conversion is deterministic. Values are
//! stored unescaped and are escaped only when a scrape is rendered.

use std::borrow::Cow;

/// The value of every label of the overflow series, which collects updates once a family reaches its series limit.
pub const OTHER: &str = "__other__";

/// The label value for an absent or empty name. Prometheus treats an empty label as if it were missing.
pub const NONE: &str = "__none__";

/// The maximum length of a label value in bytes. Longer values are truncated at a character boundary, because clients
/// choose their own IDs and every scrape repeats them.
pub const LABEL_BYTES_MAX: usize = 256;

/// Converts a name from a request into a label value.
///
/// An absent or empty name becomes [`NONE`], invalid UTF-8 is replaced with U+FFFD, and the result is truncated to
/// [`LABEL_BYTES_MAX`].
pub fn label_value(name: Option<&[u8]>) -> Cow<'_, str> {
    match name {
        None | Some([]) => Cow::Borrowed(NONE),
        // Truncate first to avoid converting all of a huge ID. The four extra bytes keep the last character intact.
        Some(bytes) => match String::from_utf8_lossy(&bytes[..bytes.len().min(LABEL_BYTES_MAX + 4)]) {
            Cow::Borrowed(text) => Cow::Borrowed(truncate_label(text)),
            Cow::Owned(text) => Cow::Owned(truncate_label(&text).to_owned()),
        },
    }
}

/// Like [`label_value`], but a name that is too long ends in a hash of all of it, so that it has its own series.
pub fn distinct_label_value(name: &str) -> String {
    if name.len() <= LABEL_BYTES_MAX {
        return label_value(Some(name.as_bytes())).into_owned();
    }
    let suffix = format!("~{:08x}", crc32c::crc32c(name.as_bytes()));
    format!("{}{suffix}", &name[..name.floor_char_boundary(LABEL_BYTES_MAX - suffix.len())])
}

/// Returns whether a label value can only have come from a name that equals it.
pub fn is_verbatim_label(value: &str) -> bool {
    value != NONE && value.len() <= LABEL_BYTES_MAX - char::MAX_LEN_UTF8
}

/// Returns the longest prefix of `text` that ends at a character boundary and fits in [`LABEL_BYTES_MAX`].
pub(crate) fn truncate_label(text: &str) -> &str {
    &text[..text.floor_char_boundary(LABEL_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_and_empty_names_map_to_none() {
        assert_eq!(label_value(None), NONE);
        assert_eq!(label_value(Some(b"")), NONE);
    }

    #[test]
    fn invalid_utf8_is_replaced() {
        assert_eq!(label_value(Some(&[0xff, 0xfe])), "\u{fffd}\u{fffd}");
    }

    #[test]
    fn long_name_is_truncated_at_character_boundary() {
        let long = "\u{1f600}".repeat(10_000);
        let truncated = label_value(Some(long.as_bytes()));
        assert_eq!(truncated.len(), 256);
        assert!(long.starts_with(&*truncated));
        let odd = format!("a{long}");
        assert_eq!(label_value(Some(odd.as_bytes())).len(), 253);
    }

    #[test]
    fn early_truncation_does_not_corrupt_valid_utf8() {
        let text = format!("{}\u{1f600}", "x".repeat(LABEL_BYTES_MAX - 1));
        assert_eq!(label_value(Some(text.as_bytes())), "x".repeat(LABEL_BYTES_MAX - 1));
    }

    #[test]
    fn long_names_have_distinct_values_that_are_not_taken_for_names() {
        let prefix = "é".repeat(LABEL_BYTES_MAX / 2);
        let [first, second] = ["1", "2"].map(|suffix| distinct_label_value(&format!("{prefix}{suffix}")));
        assert!(first != second && first.len() <= LABEL_BYTES_MAX, "{first}");
        assert_eq!(distinct_label_value(&prefix), prefix);
        assert_eq!(
            [&first, "", "orders"].map(|name| is_verbatim_label(&distinct_label_value(name))),
            [false, false, true]
        );
    }
}
