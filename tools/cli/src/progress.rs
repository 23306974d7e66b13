//! Shows the progress of long work on standard error.
//!
//! A bar is drawn only on a terminal and never with `--json`, so scripts and log files do not see it.

use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use usize_cast::FromUsize;

use crate::output::OutputFormat;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// What a [`Progress`] counts.
#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Items,
    Bytes,
    /// Nothing is counted. The line shows the elapsed time and the message.
    None,
}

/// A progress bar, or a spinner while the total is unknown. It is erased when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Progress {
    bar: ProgressBar,
    unit: Unit,
}

impl Progress {
    /// Sleeps for `seconds`, and draws a bar meanwhile.
    pub(crate) fn wait(format: OutputFormat, activity: &str, seconds: u64) {
        let progress = Self::new(format, activity, Unit::Items, Some(seconds));
        for _ in 0..seconds {
            thread::sleep(Duration::from_secs(1));
            progress.advance(1);
        }
    }

    /// Starts to draw. `activity` is a short phrase such as "verifying".
    pub(crate) fn new(format: OutputFormat, activity: &str, unit: Unit, total: Option<u64>) -> Self {
        let target = match format {
            OutputFormat::Text => ProgressDrawTarget::stderr(),
            OutputFormat::Json => ProgressDrawTarget::hidden(),
        };
        let bar = ProgressBar::with_draw_target(total, target)
            .with_style(style(unit, total.is_some()))
            .with_prefix(activity.to_owned());
        if !bar.is_hidden() {
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
        Self { bar, unit }
    }

    /// Returns whether the user sees the bar. If not, a command may log a line now and then instead.
    pub(crate) fn is_visible(&self) -> bool {
        !self.bar.is_hidden()
    }

    pub(crate) fn advance(&self, amount: u64) {
        self.bar.inc(amount);
    }

    pub(crate) fn set(&self, done: u64, total: u64) {
        if self.bar.length().is_none() {
            self.bar.set_style(style(self.unit, true));
        }
        self.bar.set_length(total);
        self.bar.set_position(done);
    }

    /// Like [`Self::set`], for positions in a collection.
    pub(crate) fn set_items(&self, done: usize, total: usize) {
        self.set(u64::from_usize(done), u64::from_usize(total));
    }

    /// Sets the text after the bar, which is truncated to the width of the terminal.
    pub(crate) fn set_message(&self, message: impl AsRef<str>) {
        self.bar.set_message(crate::output::printable(message.as_ref()));
    }

    /// Erases the bar while `print` writes lines that stay.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }
}

fn style(unit: Unit, has_total: bool) -> ProgressStyle {
    let template = match (unit, has_total) {
        (Unit::Items, true) => "{prefix} [{bar:24}] {human_pos}/{human_len} {elapsed}  {wide_msg}",
        (Unit::Bytes, true) => "{prefix} [{bar:24}] {bytes}/{total_bytes} {elapsed}  {wide_msg}",
        (Unit::Items, false) => "{spinner} {prefix} {human_pos} {elapsed}  {wide_msg}",
        (Unit::Bytes, false) => "{spinner} {prefix} {bytes} {elapsed}  {wide_msg}",
        (Unit::None, _) => "{spinner} {prefix} {elapsed}  {wide_msg}",
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    style.progress_chars("=> ").tick_chars("|/-\\ ")
}
