//! Derives a principal from the subject of a client certificate, by the rules in `ssl.principal.mapping.rules`.
//!
//! ACLs contain these names, so they must be exactly those that Apache Kafka derives.

use std::fmt::Write as _;

use regex_lite::{Captures, Regex};
use x509_parser::asn1_rs::{FromDer, Oid};

use super::der;
use super::error::TlsConfigError;
use crate::Principal;

/// The attribute types that RFC 2253 writes as a keyword. Java writes all others as numbers.
const KEYWORDS: &[(&str, &str)] = &[
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("no rule in ssl.principal.mapping.rules matches the certificate subject {subject:?}")]
pub struct NoMatchingRule {
    subject: String,
}

/// The parsed rules. The first one that matches applies.
pub(super) struct PrincipalMapper(Vec<Rule>);

enum Rule {
    /// `DEFAULT`: the name is the whole subject.
    Default,
    /// `RULE:pattern/replacement/[LU]`. `whole` is `pattern`, anchored at both ends.
    Replace { whole: Regex, pattern: Regex, replacement: String, convert_case: fn(&str) -> String },
}

impl PrincipalMapper {
    /// Parses a comma-separated list of rules. An empty list means `DEFAULT`.
    pub(super) fn parse(text: &str) -> Result<Self, TlsConfigError> {
        let mut rules = Vec::new();
        let mut remaining = text;
        loop {
            remaining = remaining.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            if remaining.is_empty() {
                return Ok(Self(if rules.is_empty() { vec![Rule::Default] } else { rules }));
            }
            let (rule, rest) = parse_rule(remaining)
                .map_err(|reason| TlsConfigError::MappingRule { rule: remaining.to_owned(), reason })?;
            rules.push(rule);
            remaining = rest;
        }
    }

    pub(super) fn principal(&self, certificate: &[u8]) -> Result<Principal, NoMatchingRule> {
        let parsed = x509_parser::parse_x509_certificate(certificate).ok();
        let subject = parsed.and_then(|(_, parsed)| format_name(parsed.subject().as_raw()));
        let name = subject.as_deref().and_then(|subject| self.map(subject));
        name.map(|name| Principal::user(&name)).ok_or_else(|| NoMatchingRule { subject: subject.unwrap_or_default() })
    }

    fn map(&self, subject: &str) -> Option<String> {
        self.0.iter().find_map(|rule| match rule {
            Rule::Default => Some(subject.to_owned()),
            Rule::Replace { whole, pattern, replacement, convert_case } => {
                whole.is_match(subject).then(|| convert_case(&replace_all(pattern, subject, replacement)))
            }
        })
    }
}

/// Parses the rule at the start of `text`, and returns it with the text after it.
fn parse_rule(text: &str) -> Result<(Rule, &str), String> {
    let syntax = || "a rule is DEFAULT or RULE:pattern/replacement/, optionally followed by L or U".to_owned();
    let Some(body) = text.strip_prefix("RULE:") else {
        let (word, rest) = text.split_once(',').unwrap_or((text, ""));
        return if word.trim_end() == "DEFAULT" { Ok((Rule::Default, rest)) } else { Err(syntax()) };
    };
    let (pattern, rest) = split_at_slash(body).ok_or_else(syntax)?;
    let (replacement, rest) = split_at_slash(rest).ok_or_else(syntax)?;
    let (flag, rest) = rest.split_once(',').unwrap_or((rest, ""));
    let convert_case: fn(&str) -> String = match flag.trim_end() {
        "" => str::to_owned,
        "L" => str::to_lowercase,
        "U" => str::to_uppercase,
        _ => return Err(syntax()),
    };
    let pattern = escape_dashes(pattern);
    let compile = |pattern: &str| Regex::new(pattern).map_err(|error| format!("unsupported pattern: {error}"));
    let whole = compile(&format!(r"\A(?:{pattern})\z"))?;
    let pattern = compile(&pattern)?;
    Ok((Rule::Replace { whole, pattern, replacement: replacement.to_owned(), convert_case }, rest))
}

/// Escapes each dash that follows a class such as `\w`. In `[\w-.]`, Java takes it literally instead of as a range.
fn escape_dashes(pattern: &str) -> String {
    let mut result = String::new();
    let mut is_escaped = false;
    let mut follows_class = false;
    for character in pattern.chars() {
        if follows_class && character == '-' {
            result.push('\\');
        }
        result.push(character);
        follows_class = is_escaped && "dswDSW".contains(character);
        is_escaped = character == '\\' && !is_escaped;
    }
    result
}

/// Splits at the first slash that no backslash escapes.
fn split_at_slash(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    let (position, _) = text.char_indices().find(|&(_, character)| {
        let is_separator = character == '/' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_separator
    })?;
    Some((&text[..position], &text[position + 1..]))
}

/// Replaces all matches as Java does, which also replaces an empty match directly after another match.
fn replace_all(pattern: &Regex, text: &str, replacement: &str) -> String {
    let mut result = String::new();
    let mut copied = 0;
    let mut position = 0;
    while position <= text.len()
        && let Some(captures) = pattern.captures_at(text, position)
    {
        let found = captures.get(0).expect("group 0 is the whole match");
        result.push_str(&text[copied..found.start()]);
        expand(replacement, &captures, &mut result);
        copied = found.end();
        position = found.end();
        if found.is_empty() {
            position += text[position..].chars().next().map_or(1, char::len_utf8);
        }
    }
    result + &text[copied..]
}

/// Appends `replacement` with its references `$1` and `${name}` resolved. One to a group number that does not exist is
/// copied literally.
fn expand(replacement: &str, captures: &Captures<'_>, out: &mut String) {
    let mut characters = replacement.chars();
    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        // The longest number that names a group is the reference.
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let numbered = (1..=digits).rev().find_map(|length| {
            let group = rest[..length].parse::<usize>().ok().filter(|group| *group < captures.len())?;
            Some((captures.get(group), &rest[length..]))
        });
        let named = || rest.strip_prefix('{')?.split_once('}').map(|(name, rest)| (captures.name(name), rest));
        match (character, numbered.or_else(named)) {
            ('\\', _) => out.extend(characters.next()),
            ('$', Some((group, rest))) => {
                out.push_str(group.map_or("", |group| group.as_str()));
                characters = rest.chars();
            }
            _ => out.push(character),
        }
    }
}

/// Formats an encoded distinguished name as Java's `X500Principal.getName` does, in the form of RFC 2253.
fn format_name(encoded: &[u8]) -> Option<String> {
    let mut components = Vec::new();
    for component in der::elements(encoded)?.iter().rev() {
        let attributes = der::elements(component.encoded)?;
        let attributes: Option<Vec<String>> = attributes.iter().map(|it| format_attribute(it.encoded)).collect();
        components.push(attributes?.join("+"));
    }
    Some(components.join(","))
}

fn format_attribute(encoded: &[u8]) -> Option<String> {
    let fields = der::elements(encoded)?;
    let [kind, value] = fields.as_slice() else { return None };
    let oid = Oid::from_der(kind.encoded).ok()?.1.to_id_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid).map(|(_, keyword)| *keyword);
    let mut out = format!("{}=", keyword.unwrap_or(oid.as_str()));
    let Some(text) = keyword.and_then(|_| decode_string(value)) else {
        out.push('#');
        for byte in value.encoded {
            let _ = write!(out, "{byte:02x}");
        }
        return Some(out);
    };
    let start = text.len() - text.trim_start_matches([' ', '\r']).len();
    let inner = start..text.trim_end_matches([' ', '\r']).len();
    for (position, character) in text.char_indices() {
        match character {
            '\0' => out.push_str("\\00"),
            _ if ",=+<>#;\"\\".contains(character) || !inner.contains(&position) => out.extend(['\\', character]),
            _ => out.push(character),
        }
    }
    Some(out)
}

fn decode_string(value: &der::Element<'_>) -> Option<String> {
    match *value.encoded.first()? {
        // UTF8String, PrintableString, IA5String and GeneralString.
        0x0c | 0x13 | 0x16 | 0x1b => String::from_utf8(value.content.to_vec()).ok(),
        // T61String, which is treated as Latin-1.
        0x14 => Some(value.content.iter().copied().map(char::from).collect()),
        // BMPString.
        0x1e => {
            let (units, []) = value.content.as_chunks::<2>() else { return None };
            char::decode_utf16(units.iter().copied().map(u16::from_be_bytes)).collect::<Result<_, _>>().ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(rules: &str, subject: &str) -> Option<String> {
        PrincipalMapper::parse(rules).unwrap().map(subject)
    }

    #[test]
    fn first_matching_rule_applies() {
        let rules = "RULE:^CN=(.*?),OU=Services.*$/$1/L, RULE:^CN=(.*?),O=(.*?)$/$1@$2/U ,\n DEFAULT";
        assert_eq!(map(rules, "CN=Billing,OU=Services,O=Acme").unwrap(), "billing");
        assert_eq!(map(rules, "CN=Alice,O=Acme").unwrap(), "ALICE@ACME");
        assert_eq!(map(rules, "OU=Other").unwrap(), "OU=Other");
        assert_eq!(map("", "CN=a").unwrap(), "CN=a");
        assert_eq!(map("RULE:CN=a/b/", "CN=a,O=x"), None, "the pattern must match the whole subject");
    }

    #[test]
    fn replacement_follows_java() {
        assert_eq!(map(r"RULE:CN=(a)\/(b)/$2\/$1_x\$1/", "CN=a/b").unwrap(), "b/a_x$1");
        assert_eq!(map("RULE:CN=(a)/$1$4$12/", "CN=a").unwrap(), "a$4a2");
        assert_eq!(map("RULE:CN=(?<user>.+)/${user}/", "CN=é").unwrap(), "é");
        assert_eq!(map("RULE:(.*)/x$1/", "CN=a").unwrap(), "xCN=ax");
    }

    #[test]
    fn dash_after_a_class_is_literal() {
        assert_eq!(map(r"RULE:CN=([\w-.]+),O=\d-\d/$1/", "CN=a-b.c,O=1-2").unwrap(), "a-b.c");
        assert_eq!(map(r"RULE:CN=([\\d-f]+)/$1/", "CN=e").unwrap(), "e");
    }

    #[test]
    fn malformed_rules_are_rejected() {
        for rules in ["default", "DEFAULT/L", "RULE:a", "RULE:a/b", "RULE:a/b/LU", "RULE:(/b/", "RULE:a)(b/c/"] {
            assert!(PrincipalMapper::parse(rules).is_err(), "{rules}");
        }
    }

    #[test]
    fn subject_is_formatted_as_in_java() {
        let attribute = |oid: &[u8], tag, value: &[u8]| {
            der::encode(der::SEQUENCE, &[&der::encode(der::OBJECT_IDENTIFIER, &[oid]), &der::encode(tag, &[value])])
        };
        let email = attribute(&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 9, 1], 0x16, b"a@b");
        let unit = attribute(&[0x55, 4, 11], 0x13, b"x");
        let place = attribute(&[0x55, 4, 7], 0x1e, &[0, 0xfc]);
        let name = attribute(&[0x55, 4, 3], 0x0c, b" a,O=b #\0 ");
        let set = |attributes: &[&[u8]]| der::encode(0x31, attributes);
        let subject = der::encode(der::SEQUENCE, &[&set(&[&unit, &place]), &set(&[&name]), &set(&[&email])]);
        assert_eq!(format_name(&subject).unwrap(), r"1.2.840.113549.1.9.1=#1603614062,CN=\ a\,O\=b \#\00\ ,OU=x+L=ü");
    }
}
