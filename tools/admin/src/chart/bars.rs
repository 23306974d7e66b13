//! Horizontal bar charts. Every bar is labeled with its name and value, so they need neither an axis nor a legend.

use plotters::prelude::*;

use super::axis::interpolate;
use super::{
    CHART_WIDTH, Canvas, DOCUMENT_MARGIN, DOCUMENT_WIDTH, DrawResult, MUTED, PALETTE, TEXT, draw_document, draw_svg,
    text_style,
};
use crate::format::{self, clip_middle};

const ROW_HEIGHT: i32 = 20;
const BAR_HEIGHT: i32 = 14;
const GROUP_GAP: i32 = 10;
/// The estimated width of a character. The actual font is only known in the browser.
const CHAR_WIDTH: usize = 7;
const NAME_CHARS_MAX: usize = 24;
const TITLE_CHARS_MAX: usize = 52;

pub struct BarChart {
    pub unit: &'static str,
    pub groups: Vec<BarGroup>,
}

pub struct BarGroup {
    /// The heading above the bars, which may be empty.
    pub title: String,
    pub bars: Vec<Bar>,
}

pub struct Bar {
    pub name: String,
    /// An index into [`PALETTE`].
    pub color: usize,
    pub value: f64,
}

impl BarChart {
    /// Whether the longest bar of every group has the full length. Values often differ by orders of magnitude between
    /// groups, so a common scale would hide the differences within a group.
    pub fn has_scale_per_group(&self) -> bool {
        self.groups.iter().filter(|group| group.bars.len() > 1).count() > 1
    }

    /// Returns an `svg` element for a page, with the groups below each other.
    pub fn to_svg(&self) -> String {
        draw_svg(CHART_WIDTH, self.height(1), |canvas| self.draw(canvas, 1, CHART_WIDTH))
    }

    /// Returns a standalone SVG document with a heading.
    pub fn to_document(&self, title: &str, subtitle: &str) -> String {
        let (columns, column_width) =
            if self.has_scale_per_group() { (2, CHART_WIDTH) } else { (1, DOCUMENT_WIDTH - 2 * DOCUMENT_MARGIN) };
        draw_document(title, subtitle, self.height(columns), |canvas| self.draw(canvas, columns, column_width))
    }

    fn bars(&self) -> impl Iterator<Item = &Bar> {
        self.groups.iter().flat_map(|group| &group.bars)
    }

    fn value_label(&self, bar: &Bar) -> String {
        format!("{} {}", format::number(bar.value), self.unit)
    }

    fn height(&self, columns: usize) -> i32 {
        (self.groups.chunks(columns).map(row_height).sum::<i32>() - GROUP_GAP).max(0)
    }

    fn draw(&self, canvas: &Canvas<'_>, columns: usize, column_width: i32) -> DrawResult {
        let mut top = 0;
        for row in self.groups.chunks(columns) {
            for (column, group) in (0..).zip(row) {
                let left = column * (column_width + DOCUMENT_MARGIN);
                self.draw_group(canvas, group, left, top, column_width)?;
            }
            top += row_height(row);
        }
        Ok(())
    }

    fn draw_group(&self, canvas: &Canvas<'_>, group: &BarGroup, left: i32, top: i32, width: i32) -> DrawResult {
        let start = left + column_width(self.bars().map(|bar| bar.name.chars().count()));
        let end = left + width - column_width(self.bars().map(|bar| self.value_label(bar).len()));
        let full_length =
            if self.has_scale_per_group() { max_value(group.bars.iter()) } else { max_value(self.bars()) };
        let mut middle = top + ROW_HEIGHT / 2;
        if !group.title.is_empty() {
            let title = clip_middle(&group.title, TITLE_CHARS_MAX);
            canvas.draw_text(&title, &text_style(12.0, FontStyle::Bold, TEXT), (left, middle))?;
            middle += ROW_HEIGHT;
        }
        for bar in &group.bars {
            let name = clip_middle(&bar.name, NAME_CHARS_MAX);
            canvas.draw_text(&name, &text_style(12.0, FontStyle::Normal, MUTED), (left, middle))?;
            let right = interpolate(bar.value / full_length, (start, end)).max(start + 1);
            let corners = [(start, middle - BAR_HEIGHT / 2), (right, middle + BAR_HEIGHT / 2)];
            canvas.draw(&Rectangle::new(corners, PALETTE[bar.color].filled()))?;
            let label = self.value_label(bar);
            canvas.draw_text(&label, &text_style(12.0, FontStyle::Normal, TEXT), (right + 5, middle))?;
            middle += ROW_HEIGHT;
        }
        Ok(())
    }
}

fn max_value<'a>(bars: impl Iterator<Item = &'a Bar>) -> f64 {
    bars.map(|bar| bar.value).fold(0.0, f64::max)
}

/// Returns the height of groups that are side by side, including the gap below them.
fn row_height(groups: &[BarGroup]) -> i32 {
    let rows = groups.iter().map(|group| group.bars.len() + usize::from(!group.title.is_empty())).max().unwrap_or(0);
    i32::try_from(rows).expect("a chart has fewer than 2^31 bars") * ROW_HEIGHT + GROUP_GAP
}

/// Returns the width of a column of texts with the given lengths, including padding.
fn column_width(lengths: impl Iterator<Item = usize>) -> i32 {
    let chars = lengths.max().unwrap_or(0).min(NAME_CHARS_MAX);
    i32::try_from(chars * CHAR_WIDTH + 10).expect("the length is bounded")
}
