//! Compiles the regular expressions that clients send, within limits on their memory and their matching time.

use regex_lite::{Regex, RegexBuilder};

/// The maximum size of a compiled pattern, which bounds the time to match it against each byte of a name. It suffices
/// for about 2,000 literal characters.
const PATTERN_BYTES_MAX: usize = 64 << 10;

/// The maximum number of capture groups. The first match allocates two offsets per group for every state of the
/// pattern, which the limit on its size does not cover.
const CAPTURE_GROUPS_MAX: usize = 32;

/// The reason why a pattern gets `INVALID_REGULAR_EXPRESSION`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PatternError {
    /// The pattern is malformed or too large.
    #[error("{0}")]
    Invalid(regex_lite::Error),
    #[error("it has more than {CAPTURE_GROUPS_MAX} capture groups; use `(?:...)` instead")]
    TooManyGroups,
}

/// Compiles a pattern that must match a whole name.
pub(crate) fn compile_full_match(pattern: &str) -> Result<Regex, PatternError> {
    let build =
        |pattern: &str| RegexBuilder::new(pattern).size_limit(PATTERN_BYTES_MAX).build().map_err(PatternError::Invalid);
    // A pattern such as `a)|(b` is invalid by itself but valid inside the anchors. The count includes the whole match.
    if build(pattern)?.captures_len() > CAPTURE_GROUPS_MAX + 1 {
        return Err(PatternError::TooManyGroups);
    }
    build(&format!(r"\A(?:{pattern})\z"))
}

/// Returns how many bytes a valid pattern matches in a few dozen milliseconds at worst.
pub(crate) fn bytes_per_step(pattern: &str) -> usize {
    const SMALL_PATTERN_FACTOR: usize = 32;
    let is_small = RegexBuilder::new(pattern).size_limit(PATTERN_BYTES_MAX / SMALL_PATTERN_FACTOR).build().is_ok();
    if is_small { SMALL_PATTERN_FACTOR << 12 } else { 1 << 12 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_pattern_is_matched_in_fewer_steps_than_an_expensive_one() {
        assert_eq!(["payments-[0-9]+-.*", "(?:.*){300}y"].map(bytes_per_step), [128 << 10, 4 << 10]);
    }

    #[test]
    fn expensive_patterns_are_rejected() {
        assert!(compile_full_match(&"()".repeat(CAPTURE_GROUPS_MAX)).is_ok());
        for pattern in ["()".repeat(CAPTURE_GROUPS_MAX + 1), "()".repeat(2000), "(?:.?){1500}".to_owned()] {
            assert!(compile_full_match(&pattern).is_err(), "{pattern}");
        }
    }

    #[test]
    fn alternation_of_dozens_of_names_is_accepted() {
        let names: Vec<String> = (0..48).map(|index| format!("production.payments.events.region-{index}")).collect();
        let regex = compile_full_match(&format!("({})", names.join("|"))).unwrap();
        assert!(names.iter().all(|name| regex.is_match(name) && !regex.is_match(&format!("{name}x"))));
    }
}
