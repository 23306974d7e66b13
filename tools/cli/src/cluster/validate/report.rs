//! The report of a validation, as JSON, text and HTML. Every part is redacted as it is added.

use sakia_admin::format;
use sakia_bench::report::fill_template;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::redact::{Redactions, Redactor};
use crate::error::CliError;
use crate::output::printable;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Status {
    Passed,
    Failed,
    Skipped,
}

/// What one part has found.
#[derive(Serialize)]
pub(super) struct Outcome {
    pub(super) status: Status,
    /// The main result, or the reason why the part failed or was skipped.
    pub(super) summary: String,
    /// The full result, as the underlying command prints it.
    #[serde(skip)]
    pub(super) text: String,
    /// The full result, as the underlying command prints it with `--json`.
    pub(super) details: Value,
}

impl Outcome {
    pub(super) fn skipped(reason: impl Into<String>) -> Self {
        Self { status: Status::Skipped, summary: reason.into(), text: String::new(), details: Value::Null }
    }

    pub(super) fn failed(reason: String) -> Self {
        Self { status: Status::Failed, ..Self::skipped(reason) }
    }

    /// Returns a part that has passed with the summary `success`, unless there are `problems`.
    pub(super) fn judge(problems: &[String], success: String, text: String, details: Value) -> Self {
        if problems.is_empty() {
            Self { status: Status::Passed, summary: success, text, details }
        } else {
            Self { status: Status::Failed, summary: problems.join("; "), text, details }
        }
    }
}

#[derive(Serialize)]
struct Part {
    name: &'static str,
    #[serde(flatten)]
    outcome: Outcome,
}

#[derive(Serialize)]
pub(super) struct ValidationReport {
    tool_version: &'static str,
    /// The time in RFC 3339 format.
    started_at: String,
    parts: Vec<Part>,
    #[serde(skip)]
    redactor: Redactor,
}

impl ValidationReport {
    pub(super) fn new(started_at: String, redactor: Redactor) -> Self {
        Self { tool_version: env!("CARGO_PKG_VERSION"), started_at, parts: Vec::new(), redactor }
    }

    /// Adds a part, and returns its status.
    pub(super) fn add(&mut self, name: &'static str, mut outcome: Outcome) -> Status {
        let redactions = &mut Redactions::new();
        outcome.summary = self.redactor.redact_text(&outcome.summary, redactions);
        outcome.text = self.redactor.redact_text(&outcome.text, redactions);
        self.redactor.redact_json(&mut outcome.details, redactions);
        let status = outcome.status;
        self.parts.push(Part { name, outcome });
        status
    }

    pub(super) fn count(&self, status: Status) -> usize {
        self.parts.iter().filter(|part| part.outcome.status == status).count()
    }

    /// Returns the status and the summary of each part.
    pub(super) fn to_text(&self) -> String {
        let line = |Part { name, outcome }: &Part| {
            let status = match outcome.status {
                Status::Passed => "passed   ",
                Status::Failed => "FAILED   ",
                Status::Skipped => "skipped  ",
            };
            format::wrap(status, &format!("{name}: {}", printable(&outcome.summary)))
        };
        self.parts.iter().map(line).collect()
    }

    /// Returns a self-contained page, which also contains the JSON form.
    pub(super) fn to_html(&self) -> Result<String, CliError> {
        let [passed, failed, skipped] = [Status::Passed, Status::Failed, Status::Skipped].map(|it| self.count(it));
        let variables = json!({
            "title": "Cluster validation",
            "subtitle": format!("{passed} passed, {failed} failed, {skipped} skipped, {}", self.started_at),
            "report": self,
            "texts": Vec::from_iter(self.parts.iter().map(|part| (part.name, &part.outcome.text))),
            "json": json!(self).to_string(),
        });
        Ok(fill_template(include_str!("page.html"), variables)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_is_redacted_and_the_page_is_escaped() {
        let mut redactor = Redactor::new();
        redactor.learn([("AWS_SECRET_ACCESS_KEY".to_owned(), "hunter2hunter2".to_owned())]);
        let mut report = ValidationReport::new("today".to_owned(), redactor);
        let hostile = "<script> hunter2hunter2 at s3://user:swordfish@host".to_owned();
        let problems = [hostile.clone()];
        report.add("bucket", Outcome::judge(&problems, String::new(), hostile.clone(), json!({ "errors": [hostile] })));
        report.add("sweep", Outcome::skipped("pass --log-dirs"));
        let html = report.to_html().unwrap();
        for form in [&html, &report.to_text(), &json!(report).to_string()] {
            assert!(form.contains("[redacted]") && form.contains("pass --log-dirs"), "{form}");
            assert!(!form.contains("hunter2") && !form.contains("swordfish"), "{form}");
        }
        assert!(html.contains("0 passed, 1 failed, 1 skipped") && !html.contains("<script"), "{html}");
    }
}
