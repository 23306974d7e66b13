//! Line and scatter charts.

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::axis::{Axis, Scale};
use super::{
    BACKGROUND, CHART_WIDTH, Canvas, DrawResult, GRID, MUTED, PALETTE, TEXT, draw_document, draw_svg, text_style,
};

const HEIGHT: i32 = 250;
/// The size of an entry in the legend of a standalone document.
const LEGEND_HEIGHT: i32 = 24;
const LEGEND_WIDTH: i32 = 200;
/// A line with more points is reduced to about this many, which is two per pixel.
const POINTS_MAX: usize = 700;

type Point = (f64, f64);

/// A chart whose colors are indexes into [`PALETTE`].
pub struct LineChart {
    /// The title of each axis, including the unit, and its scale.
    pub x: (&'static str, Scale),
    pub y: (&'static str, Scale),
    pub lines: Vec<Line>,
    pub markers: Vec<Marker>,
    pub bands: Vec<Band>,
}

pub struct Line {
    pub color: usize,
    pub is_thin: bool,
    /// The points in ascending order of x. A missing y interrupts the line.
    pub points: Vec<(f64, Option<f64>)>,
}

pub struct Marker {
    pub color: usize,
    pub is_hollow: bool,
    pub point: Point,
}

/// A shaded range of the x axis.
pub struct Band {
    /// A band without a color is gray.
    pub color: Option<usize>,
    pub start: f64,
    pub end: f64,
}

impl LineChart {
    pub fn new(x: (&'static str, Scale), y: (&'static str, Scale)) -> Self {
        Self { x, y, lines: Vec::new(), markers: Vec::new(), bands: Vec::new() }
    }

    /// Returns `None` if the chart has no points.
    pub fn to_svg(&self) -> Option<String> {
        self.points().next().map(|_| draw_svg(CHART_WIDTH, HEIGHT, |canvas| self.draw(canvas)))
    }

    /// Returns a standalone SVG document with a heading, and with a legend of up to four names with their colors.
    /// Returns `None` if the chart has no points.
    pub fn to_document(&self, title: &str, subtitle: &str, legend: &[(&str, usize)]) -> Option<String> {
        self.points().next()?;
        Some(draw_document(title, subtitle, LEGEND_HEIGHT + HEIGHT, |canvas| {
            for (column, &(name, color)) in (0..).zip(legend) {
                let left = column * LEGEND_WIDTH;
                canvas.draw(&Rectangle::new([(left, 2), (left + 12, 14)], PALETTE[color].filled()))?;
                canvas.draw_text(name, &text_style(12.0, FontStyle::Normal, TEXT), (left + 18, 8))?;
            }
            self.draw(&canvas.margin(LEGEND_HEIGHT, 0, 0, 0))
        }))
    }

    fn points(&self) -> impl Iterator<Item = Point> {
        let on_lines = self.lines.iter().flat_map(|line| &line.points).filter_map(finite);
        on_lines.chain(self.markers.iter().filter_map(|marker| finite(&(marker.point.0, Some(marker.point.1)))))
    }

    fn draw(&self, canvas: &Canvas<'_>) -> DrawResult {
        let x = Axis::fit(self.x.1, self.points().map(|(x, _)| x));
        let y = Axis::fit(self.y.1, self.points().map(|(_, y)| y));
        let mut chart = ChartBuilder::on(canvas)
            .margin_top(8)
            .margin_right(26)
            .margin_left(2)
            .x_label_area_size(40)
            .y_label_area_size(56)
            .build_cartesian_2d(x.clone(), y.clone())?;
        let small = text_style(11.0, FontStyle::Normal, MUTED).pos(Pos::new(HPos::Center, VPos::Center));
        chart
            .configure_mesh()
            .bold_line_style(GRID)
            .axis_style(GRID)
            .set_all_tick_mark_size(3)
            .label_style(small)
            .x_desc(x.title(self.x.0))
            .y_desc(y.title(self.y.0))
            .x_label_formatter(&|value| x.tick_label(*value))
            .y_label_formatter(&|value| y.tick_label(*value))
            .draw()?;

        let plot = chart.plotting_area();
        let origin = canvas.get_base_pixel();
        for band in self.bands.iter().filter(|band| band.end > x.range().start && band.start < x.range().end) {
            let (left, top) = plot.map_coordinate(&(band.start, y.range().end));
            let (right, bottom) = plot.map_coordinate(&(band.end, y.range().start));
            let color = band.color.map_or(MUTED.mix(0.12), |color| PALETTE[color].mix(0.25));
            // A short band stays visible.
            let corners = [(left, top), (right.max(left + 2), bottom)].map(|(x, y)| (x - origin.0, y - origin.1));
            canvas.draw(&Rectangle::new(corners, color.filled()))?;
        }
        for line in &self.lines {
            let color = PALETTE[line.color];
            let width = if line.is_thin { 1 } else { 2 };
            for segment in downsample(&line.points).split(Option::is_none) {
                let points: Vec<Point> = segment.iter().flatten().copied().collect();
                match points[..] {
                    [] => {}
                    [point] => plot.draw(&Circle::new(point, width + 1, color.filled()))?,
                    _ => plot.draw(&PathElement::new(points, color.stroke_width(width)))?,
                }
            }
        }
        for marker in &self.markers {
            plot.draw(&Circle::new(marker.point, 4, PALETTE[marker.color].filled()))?;
            if marker.is_hollow {
                plot.draw(&Circle::new(marker.point, 3, BACKGROUND.filled()))?;
            }
        }
        Ok(())
    }
}

fn finite(&(x, y): &(f64, Option<f64>)) -> Option<Point> {
    y.filter(|y| x.is_finite() && y.is_finite()).map(|y| (x, y))
}

/// Bounds the size of a line. It keeps the lowest and the highest of every few points, so that no spike disappears.
/// `None` marks a gap.
fn downsample(points: &[(f64, Option<f64>)]) -> Vec<Option<Point>> {
    if points.len() <= POINTS_MAX {
        return points.iter().map(finite).collect();
    }
    let extremes = |chunk: &[(f64, Option<f64>)]| {
        let lowest = chunk.iter().filter_map(finite).min_by(|a, b| a.1.total_cmp(&b.1));
        let highest = chunk.iter().filter_map(finite).max_by(|a, b| a.1.total_cmp(&b.1));
        if lowest <= highest { [lowest, highest] } else { [highest, lowest] }
    };
    points.chunks(points.len().div_ceil(POINTS_MAX / 2)).flat_map(extremes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downsampling_keeps_spikes_dips_and_gaps() {
        let mut points: Vec<_> = (0..86_400).map(|second| (f64::from(second), Some(5.0))).collect();
        points[1_001].1 = Some(900.0);
        points[1_002].1 = Some(0.0);
        points[50_000..51_000].iter_mut().for_each(|point| point.1 = None);
        let kept = downsample(&points);
        assert!(kept.len() <= POINTS_MAX);
        assert!(kept.contains(&Some((1_001.0, 900.0))) && kept.contains(&Some((1_002.0, 0.0))) && kept.contains(&None));
        assert!(kept.iter().flatten().is_sorted_by(|a, b| a.0 <= b.0));
    }
}
