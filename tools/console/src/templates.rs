//! The embedded templates, and the filters and functions that they use.
//!
//! Every value that a template prints is escaped. Characters that are invisible or reorder text are shown as escape
//! sequences, so that a client cannot make one name look like another.

use std::fmt::{self, Write};
use std::sync::LazyLock;

use minijinja::value::{Kwargs, merge_maps};
use minijinja::{Environment, Error, Output, State, UndefinedBehavior, Value, context};
use serde::Serialize;

use crate::context::Notice;
use crate::format;

macro_rules! template {
    ($name:literal) => {
        ($name, include_str!(concat!("../templates/", $name)))
    };
}

const TEMPLATES: &[(&str, &str)] = &[
    template!("base.html"),
    template!("macros.html"),
    template!("error.html"),
    template!("login.html"),
    // The cluster
    template!("overview.html"),
    template!("brokers.html"),
    template!("broker.html"),
    template!("broker_status.html"),
    template!("wal.html"),
    template!("advice.html"),
    template!("charts.html"),
    // Topics and groups
    template!("topic_macros.html"),
    template!("topics.html"),
    template!("topic.html"),
    template!("topic_configs.html"),
    template!("records.html"),
    template!("groups.html"),
    template!("group.html"),
    template!("mirrors.html"),
    template!("reassignments.html"),
    // Clients
    template!("clients.html"),
    template!("transactions.html"),
    template!("users.html"),
    template!("acls.html"),
    template!("quotas.html"),
    // Cost
    template!("cost.html"),
    template!("verdict.html"),
];

/// The number of characters that the `clip` filter keeps by default.
const CLIP_CHARS: usize = 80;

type NumberFormat = fn(f64) -> String;

static ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(environment);

/// The variable `frame`, which holds what surrounds the content of every page.
#[derive(Serialize, Default)]
pub(crate) struct Frame<'a> {
    pub(crate) title: &'a str,
    pub(crate) path: &'a str,
    pub(crate) params: &'a [(String, String)],
    /// The path and name of each section. It is empty before a required login.
    pub(crate) sections: Vec<(&'static str, &'static str)>,
    /// The path of the section to which the page belongs.
    pub(crate) section: &'a str,
    pub(crate) cluster_id: &'a str,
    pub(crate) user: Option<&'a str>,
    pub(crate) refreshes: bool,
    pub(crate) notices: Vec<Notice>,
    pub(crate) asset_version: &'a str,
    pub(crate) version: &'a str,
}

/// Renders a template with the fields of `view` as its variables.
pub(crate) fn render(template: &str, frame: &Frame<'_>, view: Value) -> Result<String, Error> {
    let variables = merge_maps([context! { frame => Value::from_serialize(frame) }, view]);
    ENVIRONMENT.get_template(template)?.render(variables)
}

fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    environment.set_trim_blocks(true);
    environment.set_lstrip_blocks(true);
    environment.set_formatter(write_value);
    environment.set_loader(|name| {
        Ok(TEMPLATES.iter().find(|(known, _)| *known == name).map(|(_, source)| (*source).to_owned()))
    });
    let numeric: [(&str, NumberFormat); 6] = [
        ("bytes", format::bytes),
        ("byte_rate", format::byte_rate),
        ("rate", format::rate),
        ("percent", format::percent),
        ("dollars", format::dollars),
        ("duration_s", format::duration_seconds),
    ];
    for (name, format) in numeric {
        environment.add_filter(name, move |value: Option<f64>| format(value.unwrap_or(f64::NAN)));
    }
    environment.add_filter("count", count);
    environment.add_filter("plural", plural);
    environment.add_filter("timestamp", |ms: Option<i64>| format::timestamp(ms.unwrap_or(-1)));
    environment.add_filter("clip", clip);
    environment.add_filter("verbatim", verbatim);
    environment.add_function("url", url);
    environment.add_function("this_url", |state: &State<'_, '_>, changes: Kwargs| list_url(state, "", changes));
    environment.add_function("list_url", list_url);
    environment
}

fn write_value(out: &mut Output<'_>, _state: &State<'_, '_>, value: &Value) -> Result<(), Error> {
    let written = match value.as_str() {
        Some(markup) if value.is_safe() => out.write_str(markup),
        Some(text) => write_escaped(out, text, is_invisible),
        None if value.is_none() => out.write_str(format::UNKNOWN),
        None => write_escaped(out, &value.to_string(), is_invisible),
    };
    written.map_err(Error::from)
}

/// Escapes text for HTML elements and quoted attributes. Characters that `is_spelled_out` selects become `\uXXXX`.
fn write_escaped(out: &mut impl Write, text: &str, is_spelled_out: fn(char) -> bool) -> fmt::Result {
    text.chars().try_for_each(|character| match character {
        '<' => out.write_str("&lt;"),
        '>' => out.write_str("&gt;"),
        '&' => out.write_str("&amp;"),
        '"' => out.write_str("&#34;"),
        '\'' => out.write_str("&#39;"),
        _ if is_spelled_out(character) => write!(out, "\\u{:04X}", u32::from(character)),
        _ => out.write_char(character),
    })
}

/// Returns the size in bytes of a character after a template has printed it.
pub(crate) fn escaped_len(character: char) -> usize {
    struct Counter(usize);

    impl Write for Counter {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0 += text.len();
            Ok(())
        }
    }

    let mut counter = Counter(0);
    let _ = write_escaped(&mut counter, character.encode_utf8(&mut [0; 4]), is_invisible);
    counter.0
}

/// Returns whether a character is a control character, has no width, or changes the direction of text. The joiners are
/// exempt, because emoji and several scripts need them.
fn is_invisible(character: char) -> bool {
    match character {
        '\n' | '\t' => false,
        '\u{ad}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}' => true,
        '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' => true,
        _ => character.is_control(),
    }
}

/// Escapes the value of a form field, which must return to the server unchanged.
fn verbatim(text: &str) -> Result<Value, Error> {
    let mut markup = String::new();
    write_escaped(&mut markup, text, |_| false)?;
    Ok(Value::from_safe_string(markup))
}

/// Unlike [`format::count`], this filter is exact for every offset.
fn count(value: Value) -> Result<String, Error> {
    match value {
        _ if value.is_none() => Ok(format::UNKNOWN.to_owned()),
        _ if value.is_integer() => Ok(format::group_digits(&value.to_string())),
        _ => f64::try_from(value).map(format::count),
    }
}

fn plural(number: Value, singular: &str, plural: Option<&str>) -> Result<String, Error> {
    let number = count(number)?;
    Ok(match plural {
        Some(plural) if number != "1" => format!("{number} {plural}"),
        _ => format::quantity(number, singular),
    })
}

fn clip(value: Value, max_chars: Option<usize>) -> String {
    if value.is_none() {
        format::UNKNOWN.to_owned()
    } else {
        format::clip(&value.to_string(), max_chars.unwrap_or(CLIP_CHARS))
    }
}

fn url(path: &str, params: Kwargs) -> Result<String, Error> {
    build_url(path, Vec::new(), "", &params)
}

/// Returns the URL of the current page, with changes to the parameters whose names begin with `prefix`.
fn list_url(state: &State<'_, '_>, prefix: &str, changes: Kwargs) -> Result<String, Error> {
    let frame = state.lookup("frame").unwrap_or_default();
    let mut params = Vec::new();
    for pair in frame.get_attr("params")?.try_iter()? {
        params.push((pair.get_item_by_index(0)?.to_string(), pair.get_item_by_index(1)?.to_string()));
    }
    build_url(&frame.get_attr("path")?.to_string(), params, prefix, &changes)
}

/// A change to `none` removes the parameter.
fn build_url(path: &str, mut params: Vec<(String, String)>, prefix: &str, changes: &Kwargs) -> Result<String, Error> {
    for name in changes.args() {
        let key = format!("{prefix}{name}");
        let value = changes.get::<Option<Value>>(name)?;
        params.retain(|(existing, _)| *existing != key);
        params.extend(value.map(|value| (key, value.to_string())));
    }
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(params).finish();
    Ok(if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_text(source: &str, text: &str) -> String {
        let params = [("name".to_owned(), "a&b".to_owned()), ("page".to_owned(), "3".to_owned())];
        let frame = Value::from_serialize(Frame { path: "/topic", params: &params, ..Frame::default() });
        ENVIRONMENT.render_named_str("test.html", source, context! { frame, text }).unwrap()
    }

    #[test]
    fn every_template_compiles_and_needs_no_inline_code() {
        for (name, source) in TEMPLATES {
            ENVIRONMENT.get_template(name).unwrap();
            for forbidden in ["|safe", "| safe", "autoescape", " style=", "<style", "<script>", " onclick="] {
                assert!(!source.contains(forbidden), "{name} contains {forbidden}");
            }
        }
    }

    #[test]
    fn markup_is_escaped_and_invisible_characters_are_spelled_out() {
        let expected = "&lt;a href=&#34;&#39;&gt;&amp;\\u202E\\u0000\\u001B\n";
        for source in ["{{ text }}", "{{ text|clip }}", "{{ [text]|join(', ') }}", "{{ text ~ '' }}"] {
            assert_eq!(render_text(source, "<a href=\"'>&\u{202e}\0\x1b\n"), expected, "{source}");
        }
        assert_eq!(render_text("{{ text|verbatim }}", "\"\u{202e}"), "&#34;\u{202e}");
    }

    #[test]
    fn urls_encode_their_parameters() {
        assert_eq!(render_text("{{ url('/group', id=text, tab=none) }}", "../ #"), "/group?id=..%2F+%23");
        assert_eq!(render_text("{{ this_url(page=none, q=text) }}", "x"), "/topic?name=a%26b&amp;q=x");
        assert_eq!(render_text("{{ list_url('b_', page=2) }}", ""), "/topic?name=a%26b&amp;page=3&amp;b_page=2");
    }

    #[test]
    fn filters_keep_offsets_exact_and_show_none_as_unknown() {
        let source =
            "{{ 9007199254740993|count }} {{ none|bytes }} {{ none }} {{ 1|plural('topic') }} {{ 2048|bytes }}";
        assert_eq!(render_text(source, ""), "9,007,199,254,740,993 — — 1 topic 2 KiB");
    }
}
