//! Caches continuation tokens for stores that cannot start a listing after a given key.
//!
//! Azure resumes a listing only from an opaque token, whereas callers of the store pass the last key that they saw. The
//! cache maps the last key of each recent page to its token. A returned token never points past the requested key, so
//! no key is skipped.

use std::collections::VecDeque;

use sakia_remote::key::ObjectKey;
use sakia_remote::limits::PAGE_TOKENS_MAX;

/// The continuation tokens of recent pages, oldest first.
#[derive(Default)]
pub(super) struct PageTokenCache(VecDeque<PageToken>);

struct PageToken {
    prefix: String,
    /// The last key of the page that returned this token.
    last: ObjectKey,
    text: String,
}

impl PageTokenCache {
    /// Removes and returns the closest token at or before `after`. Removal ensures that a token that the store rejects
    /// is not used again.
    pub(super) fn take(&mut self, prefix: &str, after: &ObjectKey) -> Option<String> {
        let tokens = self.0.iter().enumerate().filter(|(_, token)| token.prefix == prefix && token.last <= *after);
        let (index, _) = tokens.max_by(|(_, one), (_, other)| one.last.cmp(&other.last))?;
        self.0.remove(index).map(|token| token.text)
    }

    /// Caches the token of a page whose last key is `last`.
    pub(super) fn insert(&mut self, prefix: &str, last: &ObjectKey, text: &str) {
        if self.0.len() >= PAGE_TOKENS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(PageToken { prefix: prefix.to_owned(), last: last.clone(), text: text.to_owned() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(names: &[&str]) -> PageTokenCache {
        let mut tokens = PageTokenCache::default();
        for name in names {
            tokens.insert("p/", &ObjectKey::new(name), &format!("behind {name}"));
        }
        tokens
    }

    fn take(tokens: &mut PageTokenCache, after: &str) -> Option<String> {
        tokens.take("p/", &ObjectKey::new(after))
    }

    #[test]
    fn returns_nearest_token_before_start_key() {
        let mut tokens = tokens(&["p/3", "p/1", "p/2"]);
        assert_eq!(take(&mut tokens, "p/25").as_deref(), Some("behind p/2"));
        assert_eq!(take(&mut tokens, "p/25").as_deref(), Some("behind p/1"), "each token is returned only once");
        assert_eq!(take(&mut tokens, "p/0"), None);
        assert_eq!(tokens.take("q/", &ObjectKey::new("q/9")), None, "tokens of another prefix do not apply");
    }

    #[test]
    fn evicts_oldest_token_when_full() {
        let names: Vec<String> = (0..=PAGE_TOKENS_MAX).map(|number| format!("p/{number:05}")).collect();
        let mut tokens = tokens(&names.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(take(&mut tokens, "p/00000"), None);
        assert!(take(&mut tokens, "p/00001").is_some());
    }
}
