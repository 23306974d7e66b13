//! Parses JAAS login configurations: the value of `sasl.jaas.config`, and the text of a JAAS file.
//!
//! ```text
//! file   = { name "{" { module } "}" ";" }
//! module = class flag { name "=" value } ";"
//! ```
//!
//! A name or value is a word, or a string in single or double quotes with the escapes of Java's `StreamTokenizer`.
//! Comments are those of Java. An error gives a position and never any of the text, which contains passwords.

use std::collections::BTreeMap;

use thiserror::Error;

const CONTROL_FLAGS: [&str; 4] = ["required", "requisite", "sufficient", "optional"];

/// A syntax error. Lines and columns count from 1.
#[derive(PartialEq, Eq, Debug, Error)]
#[error("expected {expected} at line {line}, column {column}")]
pub(super) struct JaasError {
    expected: &'static str,
    line: usize,
    column: usize,
}

/// One entry of a login configuration. It has no `Debug` output, because the options contain passwords.
pub(super) struct LoginModule {
    pub(super) class: String,
    pub(super) options: BTreeMap<String, String>,
}

/// Parses the value of `sasl.jaas.config`, which has exactly one login module.
pub(super) fn parse_module(text: &str) -> Result<LoginModule, JaasError> {
    let mut parser = Parser { text, rest: text };
    let module = parser.module()?;
    if parser.is_at_end() { Ok(module) } else { Err(parser.error("the end after one login module")) }
}

/// Parses a JAAS file into the login modules of each section.
pub(super) fn parse_file(text: &str) -> Result<BTreeMap<String, Vec<LoginModule>>, JaasError> {
    let mut parser = Parser { text, rest: text };
    let mut sections = BTreeMap::new();
    while !parser.is_at_end() {
        let name = parser.string("a section name")?;
        let mut modules = Vec::new();
        parser.require('{', "`{`")?;
        while !parser.accept('}') {
            modules.push(parser.module()?);
        }
        parser.require(';', "`;` after `}`")?;
        if sections.insert(name, modules).is_some() {
            return Err(parser.error("only one section with each name"));
        }
    }
    Ok(sections)
}

struct Parser<'a> {
    text: &'a str,
    /// The end of `text` that has not been parsed.
    rest: &'a str,
}

impl Parser<'_> {
    fn module(&mut self) -> Result<LoginModule, JaasError> {
        const FLAG: &str = "a control flag such as `required`";
        let class = self.string("the class of a login module")?;
        if !CONTROL_FLAGS.contains(&self.string(FLAG)?.to_ascii_lowercase().as_str()) {
            return Err(self.error(FLAG));
        }
        let mut options = BTreeMap::new();
        while !self.accept(';') {
            let name = self.string("an option or the final `;`")?;
            self.require('=', "`=` after the name of an option")?;
            options.insert(name, self.string("a value in quotes")?);
        }
        Ok(LoginModule { class, options })
    }

    /// Reads a word or a quoted string.
    fn string(&mut self, expected: &'static str) -> Result<String, JaasError> {
        if let Some(quote) = ['"', '\''].into_iter().find(|quote| self.accept(*quote)) {
            return self.quoted(quote);
        }
        let is_word = |c: char| c.is_ascii_alphanumeric() || "-_$.".contains(c) || !c.is_ascii();
        let (word, rest) = self.rest.split_at(self.rest.find(|c| !is_word(c)).unwrap_or(self.rest.len()));
        self.rest = rest;
        if word.is_empty() { Err(self.error(expected)) } else { Ok(word.to_owned()) }
    }

    fn quoted(&mut self, quote: char) -> Result<String, JaasError> {
        let mut value = String::new();
        loop {
            match self.next_if(|c| c != '\n' && c != '\r') {
                Some(c) if c == quote => return Ok(value),
                Some('\\') => value.extend(self.escape()),
                Some(c) => value.push(c),
                None => return Err(self.error("a closing quote")),
            }
        }
    }

    /// Reads what follows a backslash.
    fn escape(&mut self) -> Option<char> {
        Some(match self.next_if(|_| true)? {
            'a' => '\x07',
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            first @ '0'..='7' => {
                // An octal escape takes as many digits as fit into one byte, up to three.
                let more = if first <= '3' { 2 } else { 1 };
                let digits = std::iter::from_fn(|| self.next_if(|c| c.is_digit(8))).take(more);
                char::from(digits.fold(first as u8 - b'0', |code, digit| code * 8 + (digit as u8 - b'0')))
            }
            other => other,
        })
    }

    fn next_if(&mut self, is_wanted: impl Fn(char) -> bool) -> Option<char> {
        let next = self.rest.chars().next().filter(|c| is_wanted(*c))?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn accept(&mut self, wanted: char) -> bool {
        !self.is_at_end() && self.next_if(|c| c == wanted).is_some()
    }

    fn require(&mut self, wanted: char, expected: &'static str) -> Result<(), JaasError> {
        if self.accept(wanted) { Ok(()) } else { Err(self.error(expected)) }
    }

    /// Skips white space and comments, and returns whether nothing follows them.
    fn is_at_end(&mut self) -> bool {
        loop {
            self.rest = self.rest.trim_start_matches(|c| c <= ' ');
            let end = match self.rest.get(..2) {
                Some("//") => "\n",
                Some("/*") => "*/",
                _ => return self.rest.is_empty(),
            };
            self.rest = self.rest[2..].split_once(end).map_or("", |(_, rest)| rest);
        }
    }

    fn error(&self, expected: &'static str) -> JaasError {
        let parsed = &self.text[..self.text.len() - self.rest.len()];
        let column = parsed.chars().rev().take_while(|c| *c != '\n').count() + 1;
        JaasError { expected, line: parsed.matches('\n').count() + 1, column }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_may_be_words_or_quoted_strings_with_escapes() {
        for (text, expected) in [
            ("a-b_c$.1", "a-b_c$.1"),
            (r#""a b;=//c/*'""#, "a b;=//c/*'"),
            (r#"'a"b'"#, "a\"b"),
            (r#""\"\\\t\q\101\477\0é""#, "\"\\\tqA'7\0é"),
            (r#"/* c */ "" // d"#, ""),
        ] {
            let module = parse_module(&format!("a.B REQUIRED\n \"user_x@y\" = {text}\n other=1 ; // end")).unwrap();
            assert_eq!((module.class.as_str(), module.options["user_x@y"].as_str()), ("a.B", expected));
        }
    }

    #[test]
    fn syntax_error_gives_a_position_and_none_of_the_text() {
        for text in [
            "",
            "hunter2",
            "a.B hunter2;",
            "a.B required hunter2;",
            "a.B required p=hunter2",
            "a.B required p=\"hunter2;",
            "a.B required p=\"hunter2\n\";",
            "a.B required p=\"hunter2\\",
            "a.B required p=hunter2@;",
            "a.B required p=;",
            "a.B required; hunter2 required;",
        ] {
            let Err(error) = parse_module(text) else { panic!("{text} was accepted") };
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
        let error = parse_module("a.B required\n  p=@;").err().unwrap();
        assert_eq!(error.to_string(), "expected a value in quotes at line 2, column 5");
    }

    #[test]
    fn file_has_sections_with_several_modules() {
        let file = parse_file("// c\nKafkaServer { a.B required x=y; a.C optional; };\nsasl_ssl.KafkaServer {};");
        let sizes: Vec<_> = file.unwrap().into_iter().map(|(name, modules)| (name, modules.len())).collect();
        assert_eq!(sizes, [("KafkaServer".to_owned(), 2), ("sasl_ssl.KafkaServer".to_owned(), 0)]);
        for text in ["A { a.B required; }", "A { a.B required;", "A {}; A {};"] {
            assert!(parse_file(text).is_err(), "{text}");
        }
    }
}
