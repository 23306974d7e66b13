//! Shows the progress of a run on standard error.
//!
//! A terminal gets a progress bar. Any other output gets a new line every few seconds.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use sakia_admin::format;

use super::summary;
use crate::result::{IntervalSummary, SeriesPoint};
use crate::runner::Event;
use crate::units::{format_latency, to_f64, to_u64};

const LOG_INTERVAL: Duration = Duration::from_millis(4500);

/// The progress display. Dropping it erases the bar.
pub(crate) struct Progress {
    bar: ProgressBar,
    last_logged: Option<Instant>,
}

impl Progress {
    /// `length` is the time that the load will take at most, if that is known.
    pub(crate) fn new(length: Option<Duration>) -> Self {
        let template = if length.is_some() { "[{bar:16}] {wide_msg}" } else { "{wide_msg}" };
        let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ");
        let bar = ProgressBar::new(length.unwrap_or_default().as_secs().max(1)).with_style(style);
        Self { bar, last_logged: None }
    }

    /// Returns whether updates replace each other, as on a terminal.
    pub(crate) fn is_bar(&self) -> bool {
        !self.bar.is_hidden()
    }

    pub(crate) fn show(&mut self, event: Event<'_>) {
        match event {
            Event::Prepared(cluster, workload) => self.print(&summary::plan(cluster, workload)),
            Event::Filled(0) | Event::UnthrottledMeasured => {}
            Event::Filled(bytes) => self.update(format!("writing the backlog: {}", format::bytes(to_f64(bytes)))),
            Event::Sampled(point) => {
                self.bar.set_position(to_u64(point.seconds));
                self.update(status(point));
            }
            Event::RateTried(step) => self.print(&format!("{}\n", summary::rate_step(step))),
            Event::Stopping if self.bar.is_hidden() => self.print("\n"),
            Event::Stopping => self.bar.set_message("finishing; Ctrl-C twice exits without a result"),
        }
    }

    pub(crate) fn set_elapsed(&self, elapsed: Duration) {
        self.bar.set_position(elapsed.as_secs());
    }

    /// Prints lines that stay. A closed standard error must not end the run.
    pub(crate) fn print(&self, lines: &str) {
        let _ = self.bar.suspend(|| io::stderr().write_all(lines.as_bytes()));
    }

    pub(crate) fn update(&mut self, line: String) {
        if !self.bar.is_hidden() {
            self.bar.set_message(line);
        } else if self.last_logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            self.last_logged = Some(Instant::now());
            self.print(&format!("{line}\n"));
        }
    }
}

fn status(point: &SeriesPoint) -> String {
    let stream = |name: &str, summary: &Option<IntervalSummary>| {
        let Some(summary) = summary else { return String::new() };
        let p99 = summary.p99_us.map(|p99| format!(", p99 {}", format_latency(to_f64(p99))));
        format!("  {name} {}{}", format::byte_rate(summary.bytes_per_second), p99.unwrap_or_default())
    };
    let produce = stream("produce", &point.produce);
    let consume = stream("consume", &point.consume);
    format!("{:>4.0} s{produce}{consume}{}", point.seconds, if point.is_warmup { "  (warm-up)" } else { "" })
}
