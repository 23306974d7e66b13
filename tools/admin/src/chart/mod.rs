//! Draws line and bar charts as SVG with plotters.
//!
//! [`LineChart`] and [`BarChart`] are complete drawings for static reports. A [`HistoryChart`] has only the grid and
//! the lines, so that a live page can stretch it and add the labels.
//!
//! Charts are drawn in the colors of the light theme. plotters cannot attach CSS classes to elements, so
//! [`style_sheet`] selects them by their color attributes to apply the dark theme.

mod axis;
mod bars;
mod history;
mod lines;

use std::io;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

pub use self::axis::Scale;
pub use self::bars::{Bar, BarChart, BarGroup};
pub use self::history::{HistoryChart, HistoryView, Unit};
pub use self::lines::{Band, Line, LineChart, Marker};

/// The colors of data. They are those of Okabe and Ito, which people with any common color vision deficiency can tell
/// apart. Gray replaces black and yellow, so that every color is visible on both light and dark backgrounds.
pub const PALETTE: [RGBColor; 7] = [
    RGBColor(0x00, 0x72, 0xB2),
    RGBColor(0xE6, 0x9F, 0x00),
    RGBColor(0x00, 0x9E, 0x73),
    RGBColor(0xCC, 0x79, 0xA7),
    RGBColor(0x56, 0xB4, 0xE9),
    RGBColor(0xD5, 0x5E, 0x00),
    RGBColor(0x85, 0x85, 0x85),
];

const TEXT: RGBColor = RGBColor(0x1F, 0x23, 0x28);
const MUTED: RGBColor = RGBColor(0x59, 0x63, 0x6E);
const GRID: RGBColor = RGBColor(0xE4, 0xE8, 0xEC);
const BACKGROUND: RGBColor = RGBColor(0xFF, 0xFF, 0xFF);

/// Each neutral color with its replacement in the dark theme.
const DARK_THEME: [(RGBColor, RGBColor); 4] = [
    (TEXT, RGBColor(0xE6, 0xED, 0xF3)),
    (MUTED, RGBColor(0x9A, 0xA4, 0xAF)),
    (GRID, RGBColor(0x2A, 0x31, 0x3A)),
    (BACKGROUND, RGBColor(0x15, 0x1B, 0x23)),
];

/// The width of a chart on the page, in pixels.
const CHART_WIDTH: i32 = 400;

/// The margin of a standalone document and the space between its columns, its width, and the height of its heading.
const DOCUMENT_MARGIN: i32 = 20;
const DOCUMENT_WIDTH: i32 = 2 * CHART_WIDTH + 3 * DOCUMENT_MARGIN;
const DOCUMENT_HEADING_HEIGHT: i32 = 68;

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawResult = Result<(), DrawingAreaErrorKind<io::Error>>;

/// Returns the CSS that a document with charts must include.
pub fn style_sheet() -> String {
    let dark_rules = DARK_THEME.map(|(light, dark)| {
        let light = hex(light);
        let dark = hex(dark);
        format!("svg [fill=\"{light}\"] {{ fill: {dark} }} svg [stroke=\"{light}\"] {{ stroke: {dark} }}\n")
    });
    format!(
        "svg text {{ font-family: system-ui, \"Segoe UI\", Helvetica, Arial, sans-serif }}\n\
         svg polyline {{ stroke-linejoin: round }}\n\
         @media screen and (prefers-color-scheme: dark) {{\n{}}}\n",
        dark_rules.concat()
    )
}

/// Formats a color as plotters does in SVG attributes.
pub fn hex(RGBColor(red, green, blue): RGBColor) -> String {
    format!("#{red:02X}{green:02X}{blue:02X}")
}

/// Returns the `svg` element that `draw` fills.
fn draw_svg(width: i32, height: i32, draw: impl FnOnce(&Canvas<'_>) -> DrawResult) -> String {
    let mut svg = String::new();
    let canvas = SVGBackend::with_string(&mut svg, (width.unsigned_abs(), height.unsigned_abs())).into_drawing_area();
    draw(&canvas).and_then(|()| canvas.present()).expect("drawing into a string cannot fail");
    drop(canvas);
    svg
}

/// Returns a standalone SVG document with a heading, below which `draw` may use `body_height` pixels. It has its own
/// background, because the theme of the page that embeds it may differ from the theme that the browser reports to it.
fn draw_document(
    title: &str,
    subtitle: &str,
    body_height: i32,
    draw: impl FnOnce(&Canvas<'_>) -> DrawResult,
) -> String {
    let height = DOCUMENT_HEADING_HEIGHT + body_height + DOCUMENT_MARGIN;
    let svg = draw_svg(DOCUMENT_WIDTH, height, |canvas| {
        canvas.draw(&Rectangle::new([(0, 0), (DOCUMENT_WIDTH, height)], BACKGROUND.filled()))?;
        canvas.draw_text(title, &text_style(16.0, FontStyle::Bold, TEXT), (DOCUMENT_MARGIN, 26))?;
        canvas.draw_text(subtitle, &text_style(12.0, FontStyle::Normal, MUTED), (DOCUMENT_MARGIN, 47))?;
        draw(&canvas.margin(DOCUMENT_HEADING_HEIGHT, DOCUMENT_MARGIN, DOCUMENT_MARGIN, DOCUMENT_MARGIN))
    });
    // The first `>` ends the start tag of the root element.
    svg.replacen('>', &format!(">\n<style>\n{}</style>", style_sheet()), 1)
}

/// Returns a style for left-aligned text that is centered vertically.
fn text_style(pixels: f64, weight: FontStyle, color: RGBColor) -> TextStyle<'static> {
    // The SVG backend divides font sizes by 1.24.
    FontDesc::new(FontFamily::SansSerif, pixels * 1.24, weight).color(&color).pos(Pos::new(HPos::Left, VPos::Center))
}
