//! The arguments of the macros in `templates/charts.html`.

use std::time::Duration;

use minijinja::{Value, context};
use sakia_admin::chart::HistoryChart;
use serde::Serialize;

use crate::{PageContext, PageError};

/// The period that the charts of a page show, from the parameter `range`.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct TimeRange {
    minutes: u64,
    /// The period in a sentence, after "the last".
    label: &'static str,
}

impl TimeRange {
    const HOUR: Self = Self { minutes: 60, label: "hour" };

    /// Returns the range of the request, which is five minutes by default.
    pub(crate) fn parse(context: &PageContext) -> Result<Self, PageError> {
        match context.param("range") {
            None | Some("5m") => Ok(Self { minutes: 5, label: "5 minutes" }),
            Some("15m") => Ok(Self { minutes: 15, label: "15 minutes" }),
            Some("1h") => Ok(Self::HOUR),
            Some(_) => Err(PageError::bad_parameter("range", "must be 5m, 15m or 1h")),
        }
    }

    /// Returns the range of the request, which is an hour by default.
    pub(crate) fn parse_or_hour(context: &PageContext) -> Result<Self, PageError> {
        if context.param("range").is_some() { Self::parse(context) } else { Ok(Self::HOUR) }
    }

    pub(crate) fn length(self) -> Duration {
        Duration::from_mins(self.minutes)
    }
}

/// Draws charts for the `chart` macro. Their drawings are the only values that a template does not escape.
pub(crate) fn draw(charts: impl IntoIterator<Item = HistoryChart>) -> Vec<Value> {
    let draw = |chart: HistoryChart| {
        let mut view = chart.draw();
        let drawing = view.svg.take().map(Value::from_safe_string);
        context! { drawing, ..Value::from_serialize(view) }
    };
    charts.into_iter().map(draw).collect()
}
