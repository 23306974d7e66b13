//! The result of a check, and the check that all simple kernel settings share.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Serialize;

use super::root::Root;

/// A list names at most this many items and counts the rest.
const NAMED_ITEMS_MAX: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Status {
    Ok,
    ShouldChange,
    /// The host does not show what the check needs.
    Unknown,
}

/// A write to a file in `/sys` or `/proc`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Change {
    pub(super) path: PathBuf,
    pub(super) from: String,
    pub(super) to: String,
}

/// A property of the host that matters to a broker.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Check {
    /// The name in both the text and the JSON output.
    #[serde(rename = "check")]
    pub(super) name: &'static str,
    /// Why the property matters to a broker.
    pub(super) why: &'static str,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    #[serde(flatten)]
    pub(super) check: Check,
    pub(super) status: Status,
    pub(super) observed: String,
    /// What the operator has to do, because `--apply` cannot.
    pub(super) fix: Option<String>,
    /// What `--apply` does.
    pub(super) changes: Vec<Change>,
}

impl Check {
    pub(super) fn finding(self, status: Status, observed: impl Into<String>) -> Finding {
        Finding { check: self, status, observed: observed.into(), fix: None, changes: Vec::new() }
    }

    /// Checks a setting in each of `files`, which are labeled with the device or CPU that they belong to. A file that
    /// has none of the `accepted` values should change to the first of them.
    pub(super) fn setting(self, root: &Root, files: &[(String, PathBuf)], accepted: &[&str]) -> Finding {
        let mut labels_by_value: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut changes = Vec::new();
        let mut unreadable = Vec::new();
        for (label, path) in files {
            let Ok(value) = root.read_setting(path) else {
                unreadable.push(path.display().to_string());
                continue;
            };
            if !accepted.contains(&value.as_str()) {
                changes.push(Change { path: path.clone(), from: value.clone(), to: accepted[0].to_owned() });
            }
            labels_by_value.entry(value).or_default().push(label);
        }
        let describe = |(value, labels): (&String, &Vec<&str>)| format!("{value} ({})", abbreviate(labels));
        let mut observed: Vec<String> = labels_by_value.iter().map(describe).collect();
        if !unreadable.is_empty() {
            observed.push(format!("cannot read {}", abbreviate(&unreadable)));
        }
        let status = match (changes.is_empty(), unreadable.is_empty()) {
            (false, _) => Status::ShouldChange,
            (true, false) => Status::Unknown,
            (true, true) => Status::Ok,
        };
        Finding { changes, ..self.finding(status, observed.join("; ")) }
    }
}

impl Finding {
    pub(super) fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}

/// Joins the items of a short list, or names the first item of a long list and counts the others.
pub(super) fn abbreviate(items: &[impl ToString]) -> String {
    if items.len() > NAMED_ITEMS_MAX {
        return format!("{} and {} more", items[0].to_string(), items.len() - 1);
    }
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
