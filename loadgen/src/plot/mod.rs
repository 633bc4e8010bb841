//! SVG line plots and bar charts.
//!
//! The output is self-contained and follows the viewer's light or dark color scheme.
//!
//! ```
//! use ticketing_loadgen::plot::{Axis, BarChart, LinePlot, Mark, Series};
//!
//! let plot = LinePlot {
//!     title: "Throughput".to_owned(),
//!     x: Axis::linear("seconds"),
//!     y: Axis::linear("grants/s"),
//!     series: vec![Series::new("granted", [(0.0, 900.0), (1.0, 1_100.0), (2.0, 950.0)])],
//!     marks: vec![Mark::new(1.5, "leader killed")],
//! };
//! assert!(plot.svg(800, 320)?.starts_with("<svg"));
//!
//! let bars = BarChart {
//!     title: "Throughput".to_owned(),
//!     axis: Axis::log("pairs/s"),
//!     series: vec!["32 keys".to_owned(), "one key".to_owned()],
//!     groups: vec![
//!         ("this".to_owned(), vec![Some(46_590.0), Some(5_229.0)]),
//!         ("that".to_owned(), vec![Some(1_170.0), None]),
//!     ],
//! };
//! assert!(bars.svg(800)?.contains("46,590"));
//! # Ok::<(), ticketing_loadgen::plot::PlotError>(())
//! ```

mod scale;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use scale::ScaledAxis;
pub use scale::format_number;

/// Minimum width and height of a plot, in pixels.
pub const SIDE_MIN: u32 = 200;

/// A colorblind-safe palette for the series.
const COLORS: [RGBColor; 6] = [
    RGBColor(0x00, 0x72, 0xb2),
    RGBColor(0xd5, 0x5e, 0x00),
    RGBColor(0x00, 0x9e, 0x73),
    RGBColor(0xcc, 0x79, 0xa7),
    RGBColor(0xb8, 0x86, 0x0b),
    RGBColor(0x66, 0x66, 0x99),
];
const BACKGROUND: RGBColor = RGBColor(0xff, 0xff, 0xff);
const FOREGROUND: RGBColor = RGBColor(0x22, 0x22, 0x22);
const GRID: RGBColor = RGBColor(0xdd, 0xdd, 0xdd);
const MARK: RGBColor = RGBColor(0xc0, 0x00, 0x20);
/// The dark-mode replacement for each color.
const DARK_COLORS: [(RGBColor, &str); 10] = [
    (COLORS[0], "#56b4e9"),
    (COLORS[1], "#ff9248"),
    (COLORS[2], "#2ecc9b"),
    (COLORS[3], "#e6a3c8"),
    (COLORS[4], "#e3b341"),
    (COLORS[5], "#a9a9dd"),
    (BACKGROUND, "#15181c"),
    (FOREGROUND, "#e2e2e2"),
    (GRID, "#3a3f45"),
    (MARK, "#ff6b7d"),
];

const TEXT_PX: i32 = 13;
const TITLE_PX: i32 = 16;
const LINE_PX: i32 = 20;
/// Estimated character width. The real width depends on the viewer's font.
const CHAR_WIDTH_PX: i32 = 7;
const EDGE_PX: i32 = 12;
const BAR_PX: usize = 18;
/// Space between groups, in bar heights.
const GROUP_GAP: f64 = 0.8;

/// A plot could not be drawn.
#[derive(Debug, thiserror::Error)]
#[error("cannot draw plot \"{title}\": {reason}")]
pub struct PlotError {
    title: String,
    reason: String,
}

/// An axis scale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// A linear axis that starts at 0, or at the minimum value if that is negative.
    Linear,
    /// Logarithmic. Non-positive values are clamped to the low end.
    Log,
    /// Percentiles, with 90, 99 and 99.9 evenly spaced to show the tail.
    Percentile,
}

/// An axis.
#[derive(Clone, Debug)]
pub struct Axis {
    /// The label, including the unit.
    pub label: String,
    /// The scale.
    pub scale: Scale,
}

impl Axis {
    /// A linear axis.
    pub fn linear(label: impl Into<String>) -> Self {
        Self::new(label, Scale::Linear)
    }

    /// A logarithmic axis.
    pub fn log(label: impl Into<String>) -> Self {
        Self::new(label, Scale::Log)
    }

    /// An axis of percentiles.
    pub fn percentile(label: impl Into<String>) -> Self {
        Self::new(label, Scale::Percentile)
    }

    fn new(label: impl Into<String>, scale: Scale) -> Self {
        let label = label.into();
        Self { label, scale }
    }
}

/// A line.
#[derive(Clone, Debug)]
pub struct Series {
    /// The name in the legend.
    pub name: String,
    /// The `(x, y)` points in drawing order. A NaN `y` leaves a gap.
    pub points: Vec<(f64, f64)>,
}

impl Series {
    /// A line through these points.
    pub fn new(name: impl Into<String>, points: impl IntoIterator<Item = (f64, f64)>) -> Self {
        Self {
            name: name.into(),
            points: points.into_iter().collect(),
        }
    }
}

/// A labeled vertical line that marks an event.
#[derive(Clone, Debug)]
pub struct Mark {
    /// The x coordinate.
    pub at: f64,
    /// The label.
    pub label: String,
}

impl Mark {
    /// A mark at `at` on the x axis.
    pub fn new(at: f64, label: impl Into<String>) -> Self {
        let label = label.into();
        Self { at, label }
    }
}

/// A line plot.
#[derive(Clone, Debug)]
pub struct LinePlot {
    /// The title.
    pub title: String,
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// The lines. A legend is drawn if there are several.
    pub series: Vec<Series>,
    /// Event markers.
    pub marks: Vec<Mark>,
}

impl LinePlot {
    /// Renders an `<svg>` element of the given size in pixels, at least [`SIDE_MIN`] per side.
    ///
    /// # Errors
    ///
    /// Fails if the plotting backend does. An empty plot is not an error.
    pub fn svg(&self, width: u32, height: u32) -> Result<String, PlotError> {
        let (width, height) = (width.max(SIDE_MIN), height.max(SIDE_MIN));
        render(&self.title, width, height, |area| {
            let names: Vec<&str> = self.series.iter().map(|line| line.name.as_str()).collect();
            let area = draw_heading(area, &self.title, &names)?;
            let points = || self.series.iter().flat_map(|line| &line.points);
            let marks = self.marks.iter().map(|mark| mark.at);
            let x = ScaledAxis::fit(self.x.scale, points().map(|point| point.0).chain(marks));
            let y = ScaledAxis::fit(self.y.scale, points().map(|point| point.1));
            let (floor, top) = (y.range.start, y.range.end);
            let mut chart = ChartBuilder::on(&area)
                .margin_right(EDGE_PX * 2)
                .margin_left(EDGE_PX / 2)
                .margin_bottom(EDGE_PX / 2)
                .margin_top(self.marks.len() as i32 * LINE_PX)
                .x_label_area_size(LINE_PX * 2)
                .y_label_area_size(CHAR_WIDTH_PX * 9)
                .build_cartesian_2d(x, y)?;
            chart
                .configure_mesh()
                .x_desc(&self.x.label)
                .y_desc(&self.y.label)
                .x_labels((width / 90) as usize)
                .y_labels((height / 50) as usize)
                .axis_style(GRID)
                .bold_line_style(GRID)
                .light_line_style(TRANSPARENT)
                .label_style(text(TEXT_PX, &FOREGROUND))
                .axis_desc_style(text(TEXT_PX, &FOREGROUND))
                .draw()?;
            for (line, color) in self.series.iter().zip(COLORS.iter().cycle()) {
                for part in line.points.split(|(_, y)| !y.is_finite()) {
                    let path = PathElement::new(part.to_vec(), color.stroke_width(2));
                    chart.draw_series([path])?;
                }
            }
            for (row, mark) in self.marks.iter().enumerate() {
                let line = vec![(mark.at, floor), (mark.at, top)];
                chart.draw_series([PathElement::new(line, MARK.stroke_width(2))])?;
                // Give each label its own row above the plot, centered on its mark where it fits.
                let (at, above) = chart.backend_coord(&(mark.at, top));
                let base = area.get_base_pixel();
                let label_px = mark.label.chars().count() as i32 * CHAR_WIDTH_PX;
                let left_max = (width as i32 - label_px - EDGE_PX).max(0);
                let left = (at - base.0 - label_px / 2).clamp(0, left_max);
                let at = (left, above - base.1 - (row as i32 + 1) * LINE_PX);
                let style = text(TEXT_PX, &MARK).pos(Pos::new(HPos::Left, VPos::Top));
                area.draw(&Text::new(mark.label.as_str(), at, style))?;
            }
            Ok(())
        })
    }
}

/// Grouped horizontal bars, labeled with their values.
#[derive(Clone, Debug)]
pub struct BarChart {
    /// The title.
    pub title: String,
    /// The value axis.
    pub axis: Axis,
    /// The names of the bars in each group, from top to bottom.
    pub series: Vec<String>,
    /// Each group's name and one optional value per series, from top to bottom.
    pub groups: Vec<(String, Vec<Option<f64>>)>,
}

impl BarChart {
    /// Renders an `<svg>` element `width` pixels wide and tall enough for all bars.
    ///
    /// # Errors
    ///
    /// Fails if the plotting backend does. An empty chart is not an error.
    pub fn svg(&self, width: u32) -> Result<String, PlotError> {
        let width = width.max(SIDE_MIN);
        let names: Vec<&str> = self.series.iter().map(String::as_str).collect();
        let bars = names.len().max(1) as f64 + GROUP_GAP;
        let heading = heading_px(width as i32, &names) + LINE_PX * 2 + EDGE_PX;
        let height = heading + (self.groups.len() as f64 * bars * BAR_PX as f64).ceil() as i32;
        render(&self.title, width, height.unsigned_abs(), |area| {
            let area = draw_heading(area, &self.title, &names)?;
            let values = self
                .groups
                .iter()
                .flat_map(|(_, values)| values.iter().flatten());
            let x = ScaledAxis::fit(self.axis.scale, values.copied());
            let floor = x.range.start;
            let longest = self
                .groups
                .iter()
                .map(|(name, _)| name.chars().count())
                .max();
            let names_px = longest.unwrap_or(0) as i32 * CHAR_WIDTH_PX + EDGE_PX;
            let mut chart = ChartBuilder::on(&area)
                .margin_right(CHAR_WIDTH_PX * 9)
                .margin_bottom(EDGE_PX / 2)
                .x_label_area_size(LINE_PX * 2)
                .y_label_area_size(names_px.min(width as i32 / 2))
                .build_cartesian_2d(x, ScaledAxis::rows(self.groups.len() as f64 * bars))?;
            chart
                .configure_mesh()
                .x_desc(&self.axis.label)
                .x_labels((width / 110) as usize)
                .y_labels(0)
                .disable_y_mesh()
                .axis_style(GRID)
                .bold_line_style(GRID)
                .light_line_style(TRANSPARENT)
                .label_style(text(TEXT_PX, &FOREGROUND))
                .axis_desc_style(text(TEXT_PX, &FOREGROUND))
                .draw()?;
            let anchored = |side, color| text(TEXT_PX, color).pos(Pos::new(side, VPos::Center));
            for (group, (name, values)) in self.groups.iter().enumerate() {
                let top = group as f64 * bars + GROUP_GAP / 2.0;
                let middle = (floor, top + (bars - GROUP_GAP) / 2.0);
                let style = anchored(HPos::Right, &FOREGROUND);
                let name = Text::new(name.clone(), (-6, 0), style);
                chart.draw_series([EmptyElement::at(middle) + name])?;
                for (bar, (value, color)) in values.iter().zip(COLORS.iter().cycle()).enumerate() {
                    let (from, to) = (top + bar as f64, top + bar as f64 + 0.9);
                    let end = value.unwrap_or(floor).max(floor);
                    let corners = [(floor, from), (end, to)];
                    chart.draw_series([Rectangle::new(corners, color.filled())])?;
                    let label = value.map_or("none".to_owned(), format_number);
                    let label = Text::new(label, (5, 0), anchored(HPos::Left, &FOREGROUND));
                    chart.draw_series([EmptyElement::at((end, (from + to) / 2.0)) + label])?;
                }
            }
            Ok(())
        })
    }
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawError<'a> = DrawingAreaErrorKind<<SVGBackend<'a> as DrawingBackend>::ErrorType>;

/// Runs `draw` on a blank canvas and adds the dark-mode stylesheet.
fn render(
    title: &str,
    width: u32,
    height: u32,
    draw: impl FnOnce(&Area<'_>) -> Result<(), DrawError<'static>>,
) -> Result<String, PlotError> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, (width, height)).into_drawing_area();
    let result = area
        .fill(&BACKGROUND)
        .and_then(|()| draw(&area))
        .and_then(|()| area.present());
    drop(area);
    result.map_err(|reason| PlotError {
        title: title.to_owned(),
        reason: reason.to_string(),
    })?;
    let end_of_tag = svg.find('>').map_or(0, |at| at + 1);
    svg.insert_str(end_of_tag, &style());
    Ok(svg)
}

/// Plotters writes colors as SVG attributes, which these CSS rules override.
fn style() -> String {
    let mut dark = String::new();
    for (light, replacement) in DARK_COLORS {
        let RGBColor(red, green, blue) = light;
        let light = format!("#{red:02X}{green:02X}{blue:02X}");
        dark += &format!(
            "svg [fill=\"{light}\"]{{fill:{replacement}}}svg [stroke=\"{light}\"]{{stroke:{replacement}}}"
        );
    }
    format!(
        "\n<style>svg text{{font-family:system-ui,sans-serif}}@media(prefers-color-scheme:dark){{{dark}}}</style>"
    )
}

/// Draws the title and legend, and returns the area below them.
fn draw_heading<'a>(
    area: &Area<'a>,
    title: &str,
    names: &[&str],
) -> Result<Area<'a>, DrawError<'static>> {
    let width = area.dim_in_pixel().0 as i32;
    let left = |px| text(px, &FOREGROUND).pos(Pos::new(HPos::Left, VPos::Center));
    area.draw(&Text::new(
        title,
        (EDGE_PX, LINE_PX / 2 + 4),
        left(TITLE_PX),
    ))?;
    for ((name, (x, y)), color) in legend(width, names).into_iter().zip(COLORS.iter().cycle()) {
        let swatch = [(x, y - 4), (x + 14, y + 4)];
        area.draw(&Rectangle::new(swatch, color.filled()))?;
        area.draw(&Text::new(name, (x + 20, y), left(TEXT_PX)))?;
    }
    Ok(area.split_vertically(heading_px(width, names)).1)
}

fn heading_px(width: i32, names: &[&str]) -> i32 {
    let last = legend(width, names).last().map(|(_, (_, y))| *y);
    last.unwrap_or(LINE_PX / 2 + 4) + LINE_PX
}

/// Positions the legend entries, wrapping at `width`.
fn legend<'a>(width: i32, names: &[&'a str]) -> Vec<(&'a str, (i32, i32))> {
    let (mut x, mut y) = (EDGE_PX, LINE_PX * 2);
    let mut placed = Vec::new();
    if names.len() < 2 {
        return placed;
    }
    for name in names {
        let name_px = name.chars().count() as i32 * CHAR_WIDTH_PX + 34;
        if x > EDGE_PX && x + name_px > width {
            (x, y) = (EDGE_PX, y + LINE_PX);
        }
        placed.push((*name, (x, y)));
        x += name_px;
    }
    placed
}

fn text(px: i32, color: &RGBColor) -> TextStyle<'static> {
    ("sans-serif", px).into_font().color(color)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_is_complete_and_self_contained() {
        let plot = LinePlot {
            title: "a < b & c".to_owned(),
            x: Axis::linear("seconds"),
            y: Axis::log("ms"),
            series: vec![
                Series::new(
                    "one",
                    [(0.0, 1.0), (1.0, f64::NAN), (2.0, 50.0), (3.0, 60.0)],
                ),
                Series::new("two", [(0.0, 0.0), (3.0, 7.0)]),
            ],
            marks: vec![Mark::new(2.5, "killed")],
        };
        let svg = plot.svg(600, 300).expect("render plot");
        for part in ["a &lt; b &amp; c", "seconds", "ms", "one", "two", "killed"] {
            assert!(svg.contains(part), "{part}: {svg}");
        }
        for external in ["href", "url(", "<script", "<image"] {
            assert!(!svg.contains(external), "{external}");
        }
        // Every color has a dark-mode replacement.
        for color in svg.split("=\"#").skip(1).map(|rest| &rest[..6]) {
            assert!(svg.contains(&format!("=\"#{color}\"]")), "{color}");
        }
    }

    #[test]
    fn renders_empty_plots() {
        for scale in [Scale::Linear, Scale::Log, Scale::Percentile] {
            let axis = || Axis::new("", scale);
            let (title, series, marks) = (String::new(), Vec::new(), Vec::new());
            let plot = LinePlot {
                title,
                x: axis(),
                y: axis(),
                series,
                marks,
            };
            assert!(plot.svg(0, 0).is_ok());
            let (title, series, groups) = (String::new(), Vec::new(), Vec::new());
            let chart = BarChart {
                title,
                axis: axis(),
                series,
                groups,
            };
            assert!(chart.svg(0).is_ok());
        }
    }
}
