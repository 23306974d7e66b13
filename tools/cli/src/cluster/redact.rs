//! Removes secrets from configs and from text such as logs.
//!
//! Three mechanisms overlap on purpose. The values of sensitive and unknown config keys are replaced. Secrets that the
//! command knows, from configs and the environment, are replaced wherever they occur. Patterns find the secrets that it
//! does not know. When in doubt, too much is removed.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aho_corasick::AhoCorasick;
use regex_lite::Regex;
use serde_json::Value;

use crate::properties::Properties;

const REDACTED: &str = "[redacted]";

/// A shorter known secret is not searched for, because it would match ordinary words.
const KNOWN_SECRET_BYTES_MIN: usize = 6;

/// The end of the first and the last line of a private key in PEM format.
const KEY_MARKER: &str = "PRIVATE KEY-----";

/// No key has more lines. The limit keeps a marker in a client's name from erasing the rest of a log.
const KEY_LINES_MAX: usize = 256;

/// Matches the end of a name under which a secret is stored.
const SECRET_NAME: &str = concat!(
    r"(?:(?:passw(?:or)?d|passphrase|secret)[\w.-]*|pwd|[._-]pass|token|credentials?|signature|authorization",
    r"|cookie|assertion|jaas[._]config|key[._]pem|connection[._-]?string|user[._]info",
    r"|(?:access|account|api|auth|customer|encryption|keystore|private|sas|shared|signing)[._-]?key(?:[._-]?id)?)"
);

/// The kind of secret, words of which a matching line contains one in any case, and the pattern. The first group of a
/// pattern is kept, and `NAME` stands for [`SECRET_NAME`].
const RULES: [(&str, &[&str], &str); 8] = [
    ("jaas", &["loginmodule"], r"(LoginModule\s+(?:required|requisite|sufficient|optional)\s+)\S.*"),
    ("jaas", &["user_"], r#"(\buser_[^\s=]+\s*=\s*)\\*["'].*"#),
    ("url_credentials", &["@"], r"(://)\S*(@)"),
    ("url_credentials", &["?", "&"], r#"([?&][\w.%-]*(?:NAME|sig|key)=)[^&\s"]+"#),
    // The end of a value is unknown, so the rest of the line goes with it.
    (
        "secret_field",
        &[
            "pass",
            "pwd",
            "secret",
            "token",
            "cred",
            "signature",
            "authorization",
            "cookie",
            "assert",
            "jaas",
            "key",
            "string",
            "user",
        ],
        r#"((?:^|[^?&\w.%-])[\w.-]*NAME\\*["']?\s*[=:]\s*|--[\w-]*NAME\s+|<[\w.-]*NAME>)\S.*"#,
    ),
    ("token", &["bearer ", "basic "], r"(\b(?:Bearer|Basic) +)[\w.~+/=-]{8,}"),
    ("token", &["eyj"], r"()\beyJ[\w-]{6,}\.[\w.-]+"),
    ("access_key", &["akia", "asia"], r"()(?-i:\b(?:AKIA|ASIA)[A-Z0-9]{16}\b)"),
];

/// The number of redacted lines or values, by kind of secret.
pub(crate) type Redactions = BTreeMap<&'static str, usize>;

pub(crate) struct Redactor {
    rules: Vec<(&'static str, AhoCorasick, Regex)>,
    secret_name: Regex,
    jaas_secret: Regex,
    url_secret: Regex,
    /// Ordered by descending length, so that no secret leaves the rest of a longer one behind.
    known: Vec<String>,
}

impl Redactor {
    pub(crate) fn new() -> Self {
        let compile = |pattern: &str| {
            Regex::new(&format!("(?i){}", pattern.replace("NAME", SECRET_NAME))).expect("the pattern is valid")
        };
        let any_of = |words: &[&str]| {
            AhoCorasick::builder().ascii_case_insensitive(true).build(words).expect("the words are few")
        };
        Self {
            rules: RULES.iter().map(|(kind, words, pattern)| (*kind, any_of(words), compile(pattern))).collect(),
            secret_name: compile("NAME$"),
            jaas_secret: compile(r#"(?:NAME|\buser_[^\s=]+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|'([^']*)'|([^\s;&]+))"#),
            url_secret: compile(r"://[^\s:@]*:(\S+)@"),
            known: Vec::new(),
        }
    }

    /// Remembers the secrets among configs or environment variables.
    pub(crate) fn learn(&mut self, values: impl IntoIterator<Item = (String, String)>) {
        for (name, value) in values {
            let embedded = self.jaas_secret.captures_iter(&value).chain(self.url_secret.captures_iter(&value));
            for captures in embedded {
                self.known.extend(captures.iter().skip(1).flatten().map(|found| found.as_str().to_owned()));
            }
            // A path says where a secret is, and is useful in a log.
            if self.secret_name.is_match(&name) && !std::path::Path::new(&value).exists() {
                self.known.extend(value.lines().map(|line| line.trim().to_owned()));
            }
        }
        self.known.retain(|secret| secret.len() >= KNOWN_SECRET_BYTES_MIN);
        self.known.sort_unstable_by(|one, other| other.len().cmp(&one.len()).then_with(|| one.cmp(other)));
        self.known.dedup();
    }

    pub(crate) fn redact_text(&self, text: &str, redacted: &mut Redactions) -> String {
        // The end of a log can begin in the middle of a key.
        let first_marker = text.lines().take(KEY_LINES_MAX).find(|line| line.contains(KEY_MARKER));
        let mut key_lines =
            if first_marker.is_some_and(|line| !line.contains("-----BEGIN")) { KEY_LINES_MAX } else { 0 };
        let mut out = String::with_capacity(text.len());
        for line in text.split_inclusive('\n') {
            let (line, ending) = line.split_at(line.trim_end_matches(['\r', '\n']).len());
            if line.contains(KEY_MARKER) {
                key_lines = if line.contains("-----END") { 1 } else { KEY_LINES_MAX };
            }
            if key_lines > 0 {
                *redacted.entry("private_key").or_default() += 1;
                out.push_str(REDACTED);
                key_lines -= 1;
            } else {
                out.push_str(&self.redact_line(line, redacted));
            }
            out.push_str(ending);
        }
        out
    }

    fn redact_line<'a>(&self, line: &'a str, redacted: &mut Redactions) -> Cow<'a, str> {
        let mut line = Cow::Borrowed(line);
        // The patterns come first, because a known secret can be part of a name that they look for.
        for (kind, words, pattern) in &self.rules {
            // Searching for the words is much faster than matching the pattern.
            if words.is_match(line.as_ref()) && pattern.is_match(&line) {
                *redacted.entry(*kind).or_default() += 1;
                line = pattern.replace_all(&line, format!("${{1}}{REDACTED}${{2}}")).into_owned().into();
            }
        }
        for secret in &self.known {
            if line.contains(secret.as_str()) {
                *redacted.entry("known_secret").or_default() += 1;
                line = line.replace(secret.as_str(), REDACTED).into();
            }
        }
        line
    }

    /// Redacts all strings in a value. The keys of its objects must be constants.
    pub(crate) fn redact_json(&self, value: &mut Value, redacted: &mut Redactions) {
        match value {
            Value::String(text) => *text = self.redact_text(text, redacted),
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_json(item, redacted)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.redact_json(field, redacted)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    pub(super) fn redact_properties(&self, properties: Properties, redacted: &mut Redactions) -> Properties {
        let mut kept = Properties::new();
        for (key, value) in properties {
            if !sakia_config::is_sensitive(&key, &value) {
                kept.insert(key, self.redact_text(&value, redacted));
                continue;
            }
            *redacted.entry("sensitive_config").or_default() += 1;
            // Each further line of a secret that lacks its continuation marks becomes a key.
            let is_name = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || "._-".contains(it);
            if key.contains('.') && key.chars().all(is_name) && !value.is_empty() {
                kept.insert(key, REDACTED.to_owned());
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redact(text: &str) -> String {
        Redactor::new().redact_text(text, &mut Redactions::new())
    }

    #[test]
    fn patterns_find_unknown_secrets() {
        for text in [
            "ssl.key.password = two words SECRET",
            "password=SECRET",
            r#"{"msg":"{\"client_secret\":\"SECRET\"}"}"#,
            "Config { api_key: \"SECRET\" }",
            "export AWS_SECRET_ACCESS_KEY=SECRET",
            "sasl.jaas.config=a.PlainLoginModule required other=\"SECRET\";",
            "  user_alice=\"SECRET\";",
            "GET s3://id:SECRET/more@bucket/prefix failed",
            "url=https://host/o?X-Amz-Credential=SECRET&X-Amz-Signature=SECRET&sv=1&sig=SECRET",
            "AccountName=a;AccountKey=SECRET;",
            "Authorization: AWS4-HMAC-SHA256 SECRET",
            "sent Bearer SECRETSECRET to the broker",
            "rejected eyJhbGciOiJ9.SECRET.SECRET",
            "key id AKIASECRETSECRET1234 is invalid",
            "<SessionToken>SECRET</SessionToken>",
            "ran tool --password SECRET",
            "a\n-----BEGIN RSA PRIVATE KEY-----\nSECRET\n-----END RSA PRIVATE KEY-----\nb",
            "SECRET\n-----END PRIVATE KEY-----\n",
            r"key -----BEGIN PRIVATE KEY-----\nSECRET\n-----END PRIVATE KEY-----",
        ] {
            assert!(!redact(text).replace("AWS_SECRET", "").contains("SECRET"), "{}", redact(text));
        }
    }

    #[test]
    fn ordinary_lines_and_the_rest_of_a_url_are_kept() {
        let log = "INFO bucket is reachable url=\"s3://wal/p?region=us-east-1\" key=wal/7\r\n\
                   sakia_bytes_total{topic=\"secret-santa\",client_id=\"token\"} 7\n";
        assert_eq!(redact(log), log);
        assert_eq!(redact("https://u:p@h/o?sig=1&v=2 failed"), "https://[redacted]@h/o?sig=[redacted]&v=2 failed");
        assert_eq!(redact("-----BEGIN PRIVATE KEY-----\n-----END PRIVATE KEY-----\nb"), "[redacted]\n[redacted]\nb");
    }

    #[test]
    fn known_secrets_are_found_without_their_keys() {
        let mut redactor = Redactor::new();
        let configs = [
            ("http.auth.token", "first-one"),
            ("sasl.jaas.config", "M required username=\"visible\" password=\"second one\" user_bob='third-one';"),
            ("some.url", "https://me:fourth-one@host"),
            ("AWS_SESSION_TOKEN", "fifth-one"),
            ("schema.registry.basic.auth.user.info", "me:sixth"),
        ];
        redactor.learn(configs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let mut redacted = Redactions::new();
        let text = "visible first-one second one third-one fourth-one fifth-one me:sixth";
        let text = redactor.redact_text(text, &mut redacted);
        assert_eq!((text, redacted["known_secret"]), (format!("visible{}", " [redacted]".repeat(6)), 6));
    }

    #[test]
    fn sensitive_and_unknown_keys_lose_their_values() {
        let configs = [("node.id", "1"), ("ssl.key.password", "x"), ("my.plugin.login", "x"), ("MIIEvQ+/", "")];
        let configs = Properties::from(configs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let kept = Redactor::new().redact_properties(configs, &mut Redactions::new());
        let kept: Vec<_> = kept.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(kept, ["my.plugin.login=[redacted]", "node.id=1", "ssl.key.password=[redacted]"]);
    }
}
