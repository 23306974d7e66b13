//! The report of a run, as JSON, text and HTML. Every part is redacted as it is added.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use sakia_admin::format::{self, quantity};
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
    /// The full result for the text and the HTML form.
    #[serde(skip)]
    pub(super) text: String,
    /// The full result for the JSON form.
    pub(super) details: Value,
}

impl Outcome {
    pub(super) fn passed(summary: impl Into<String>, text: String, details: Value) -> Self {
        Self { status: Status::Passed, summary: summary.into(), text, details }
    }

    pub(super) fn skipped(reason: impl Into<String>) -> Self {
        Self { status: Status::Skipped, summary: reason.into(), text: String::new(), details: Value::Null }
    }

    /// Returns a part that has passed with the summary `success`, unless there are `problems`.
    pub(super) fn judge(problems: &[String], success: String, text: String, details: Value) -> Self {
        if problems.is_empty() {
            Self::passed(success, text, details)
        } else {
            Self { status: Status::Failed, summary: problems.join("; "), text, details }
        }
    }
}

#[derive(Serialize)]
struct Part {
    name: &'static str,
    /// What was tested, if there can be several parts with this name.
    target: Option<String>,
    #[serde(flatten)]
    outcome: Outcome,
}

impl Part {
    fn title(&self) -> String {
        match &self.target {
            Some(target) => format!("{} ({})", self.name, printable(target)),
            None => self.name.to_owned(),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Report {
    tool_version: &'static str,
    /// The time in RFC 3339 format.
    started_at: String,
    parts: Vec<Part>,
    #[serde(skip)]
    redactor: Redactor,
    #[serde(skip)]
    interrupt: Arc<AtomicBool>,
}

impl Report {
    pub(super) fn new(redactor: Redactor, interrupt: Arc<AtomicBool>) -> Self {
        let started_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        Self { tool_version: env!("CARGO_PKG_VERSION"), started_at, parts: Vec::new(), redactor, interrupt }
    }

    /// Runs `test` unless the user has interrupted the command, and adds its outcome as a part.
    pub(super) fn run(
        &mut self,
        name: &'static str,
        target: Option<&str>,
        test: impl FnOnce() -> Result<Outcome, CliError>,
    ) {
        let redactions = &mut Redactions::new();
        let target = target.map(|target| self.redactor.redact_text(target, redactions));
        let mut part = Part { name, target, outcome: Outcome::skipped("interrupted") };
        if !self.is_interrupted() {
            eprintln!("== {}", part.title());
            let failed = |error: CliError| Outcome { status: Status::Failed, ..Outcome::skipped(error.to_string()) };
            part.outcome = test().unwrap_or_else(failed);
        }
        let outcome = &mut part.outcome;
        if self.is_interrupted() && outcome.status == Status::Passed {
            outcome.status = Status::Skipped;
            outcome.summary = format!("interrupted; until then: {}", outcome.summary);
        }
        outcome.summary = self.redactor.redact_text(&outcome.summary, redactions);
        outcome.text = self.redactor.redact_text(&outcome.text, redactions);
        self.redactor.redact_json(&mut outcome.details, redactions);
        self.parts.push(part);
    }

    fn is_interrupted(&self) -> bool {
        self.interrupt.load(Ordering::Relaxed)
    }

    /// Returns the result of the command.
    pub(super) fn verdict(&self) -> Result<(), CliError> {
        if self.is_interrupted() {
            return Err(CliError::failed("interrupted"));
        }
        match self.count(Status::Failed) {
            0 => Ok(()),
            failed => Err(CliError::failed(format!("{} failed", quantity(failed, "part")))),
        }
    }

    pub(super) fn count(&self, status: Status) -> usize {
        self.parts.iter().filter(|part| part.outcome.status == status).count()
    }

    /// Returns the full results, followed by the status and the summary of each part.
    pub(super) fn to_text(&self) -> String {
        let mut text = String::new();
        for part in self.parts.iter().filter(|part| !part.outcome.text.is_empty()) {
            text += &format!("{}\n", part.title());
            text.extend(part.outcome.text.trim_end().lines().map(|line| format!("  {line}\n")));
            text += "\n";
        }
        for part in &self.parts {
            let status = match part.outcome.status {
                Status::Passed => "passed   ",
                Status::Failed => "FAILED   ",
                Status::Skipped => "skipped  ",
            };
            text += &format::wrap(status, &format!("{}: {}", part.title(), printable(&part.outcome.summary)));
        }
        text
    }

    /// Returns a self-contained page, which also contains the JSON form.
    pub(super) fn to_html(&self) -> Result<String, CliError> {
        let [passed, failed, skipped] = [Status::Passed, Status::Failed, Status::Skipped].map(|it| self.count(it));
        let variables = json!({
            "title": "Self-test",
            "subtitle": format!("{passed} passed, {failed} failed, {skipped} skipped, {}", self.started_at),
            "tool_version": self.tool_version,
            "parts": Vec::from_iter(self.parts.iter().map(|part| (part.title(), &part.outcome, &part.outcome.text))),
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
        let mut report = Report::new(redactor, Arc::default());
        let hostile = "<script> hunter2hunter2 at s3://user:swordfish@host".to_owned();
        let problems = [hostile.clone()];
        let outcome = Outcome::judge(&problems, String::new(), hostile.clone(), json!({ "errors": [hostile] }));
        report.run("bucket", Some(&hostile), || Ok(outcome));
        report.run("faults", None, || Ok(Outcome::skipped("no remote WAL")));
        assert_eq!(report.verdict().unwrap_err().to_string(), "1 part failed");
        let html = report.to_html().unwrap();
        for form in [&html, &report.to_text(), &json!(report).to_string()] {
            assert!(form.contains("[redacted]") && form.contains("no remote WAL"), "{form}");
            assert!(!form.contains("hunter2") && !form.contains("swordfish"), "{form}");
        }
        assert!(html.contains("0 passed, 1 failed, 1 skipped") && !html.contains("<script"), "{html}");
    }
}
