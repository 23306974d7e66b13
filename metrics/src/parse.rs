//! Parses pages in the Prometheus text format.
//!
//! ```text
//! name{label="value",other="a \"quoted\" one"} 12.5
//! ```

use std::borrow::Cow;

use crate::text::push_labels;

#[derive(Clone, PartialEq, Debug)]
pub struct Sample<'a> {
    /// The metric name.
    pub family: &'a str,
    /// The label names and values, in their original order.
    pub labels: Vec<(&'a str, Cow<'a, str>)>,
    pub value: f64,
}

impl Sample<'_> {
    /// Returns the value of a label, or an empty string if the label is absent.
    pub fn label(&self, name: &str) -> &str {
        self.labels.iter().find(|(label, _)| *label == name).map_or("", |(_, value)| value)
    }

    /// Returns the name and the labels as they appear in a page, such as `bytes_total{topic="orders"}`.
    pub fn series(&self) -> String {
        let mut series = self.family.to_owned();
        push_labels(&mut series, self.labels.iter().map(|(label, value)| (*label, value.as_ref())));
        series
    }
}

/// Returns the samples of a scrape. Comments and malformed lines are skipped.
pub fn samples(page: &str) -> impl Iterator<Item = Sample<'_>> {
    page.lines().filter(|line| !line.starts_with('#')).filter_map(sample)
}

fn sample(line: &str) -> Option<Sample<'_>> {
    let end = line.find(['{', ' '])?;
    let (family, mut rest) = line.split_at(end);
    let mut labels = Vec::new();
    if let Some(mut inside) = rest.strip_prefix('{') {
        while !inside.starts_with('}') {
            let (name, quoted) = inside.split_once("=\"")?;
            let end = closing_quote(quoted)?;
            labels.push((name.trim_start_matches(','), unescaped(&quoted[..end])));
            inside = &quoted[end + 1..];
        }
        rest = &inside[1..];
    }
    // The value may be followed by a timestamp.
    let value = rest.split_whitespace().next()?.parse().ok()?;
    Some(Sample { family, labels, value })
}

fn closing_quote(text: &str) -> Option<usize> {
    let mut escapes = false;
    text.bytes().position(|byte| {
        let closes = byte == b'"' && !escapes;
        escapes = byte == b'\\' && !escapes;
        closes
    })
}

fn unescaped(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return Cow::Borrowed(text);
    }
    let mut plain = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        plain.push(match character {
            '\\' => match rest.next() {
                Some('n') => '\n',
                other => other.unwrap_or('\\'),
            },
            character => character,
        });
    }
    Cow::Owned(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_unescaped() {
        let page = "# HELP a text{b=\"c\"} 1\n\
            plain 2\n\
            a_total{client_id=\"a\\\"b\\\\\",topic=\"x} 1\\ny\"} 1.5e3 1700000000\n\
            broken{client_id=\"a 7\n";
        let found: Vec<_> = samples(page).collect();
        assert_eq!(found.len(), 2);
        assert_eq!((found[0].family, found[0].value), ("plain", 2.0));
        assert_eq!((found[1].label("client_id"), found[1].label("topic")), ("a\"b\\", "x} 1\ny"));
        assert_eq!((found[1].value, found[1].label("none")), (1500.0, ""));
        assert_eq!(found[0].series(), "plain");
        assert!(page.contains(&format!("\n{} 1.5e3", found[1].series())));
    }
}
