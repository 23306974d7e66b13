//! The form in which log lines show strings from clients.

use std::fmt;

/// The length of the longest string in one line, before it is escaped.
pub(crate) const QUOTED_BYTES_MAX: usize = 1024;

/// Shows a string in quotes, with escapes and at a bounded length, so that a client cannot forge a field or a line.
pub(crate) struct Quoted<'a>(pub(crate) &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (part, is_truncated) = parts(self.0).next().unwrap_or_default();
        write!(f, "{part:?}{}", if is_truncated { "..." } else { "" })
    }
}

/// Splits a text into parts that [`Quoted`] shows in full. Also returns whether another part follows.
pub(crate) fn parts(mut text: &str) -> impl Iterator<Item = (&str, bool)> {
    std::iter::from_fn(move || {
        let (part, rest) = text.split_at(text.floor_char_boundary(QUOTED_BYTES_MAX));
        text = rest;
        (!part.is_empty()).then_some((part, !rest.is_empty()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_and_truncated() {
        assert_eq!(Quoted("a\" b=\n\u{1b}[0m\u{202e}").to_string(), r#""a\" b=\n\u{1b}[0m\u{202e}""#);
        assert_eq!(Quoted(&"é".repeat(5000)).to_string(), format!("\"{}\"...", "é".repeat(QUOTED_BYTES_MAX / 2)));
    }

    #[test]
    fn parts_of_a_long_text_are_complete_and_not_truncated() {
        let text = "€".repeat(1000);
        let (parts, continued): (Vec<_>, Vec<_>) = parts(&text).unzip();
        assert_eq!((parts.concat(), continued), (text.clone(), vec![true, true, false]));
        assert!(parts.iter().all(|part| Quoted(part).to_string() == format!("{part:?}")));
    }
}
