//! Charts as SVG.

use std::path::Path;

use anyhow::{Result, anyhow};
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

const WIDTH: u32 = 900;
const HEIGHT: u32 = 520;
/// Charts per row of a picture.
const COLUMNS: usize = 2;

/// The line of a system in a chart.
pub struct Line {
    /// The name in the legend.
    pub system: &'static str,
    /// The values of x and y.
    pub points: Vec<(f64, f64)>,
}

/// A chart.
pub struct Chart {
    /// The text above the chart.
    pub title: String,
    /// The label of the x axis.
    pub x: &'static str,
    /// The label of the y axis.
    pub y: &'static str,
    /// One line per system.
    pub lines: Vec<Line>,
    /// Whether the x axis is logarithmic, unless it starts below 1 as percentiles do.
    pub log_x: bool,
    /// Whether the y axis is logarithmic; otherwise it starts at 0.
    pub log_y: bool,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Draws the charts that have lines into the file `name`. Returns whether there were any.
pub fn draw(out: &Path, name: &str, mut charts: Vec<Chart>) -> Result<bool> {
    charts.retain(|chart| !chart.lines.is_empty());
    if charts.is_empty() {
        return Ok(false);
    }
    draw_all(&out.join(name), &charts).map_err(|error| anyhow!("drawing {name}: {error:#}"))?;
    Ok(true)
}

fn draw_all(path: &Path, charts: &[Chart]) -> Result<()> {
    let columns = charts.len().min(COLUMNS);
    let rows = charts.len().div_ceil(columns);
    let size = (WIDTH * columns as u32, HEIGHT * rows as u32);
    let root = SVGBackend::new(path, size).into_drawing_area();
    root.fill(&WHITE)?;

    for (area, chart) in root.split_evenly((rows, columns)).iter().zip(charts) {
        chart.draw(area)?;
    }
    Ok(root.present()?)
}

impl Chart {
    fn draw(&self, area: &Area<'_>) -> Result<()> {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let (left, right) = bounds(points().map(|(x, _)| *x));
        let (low, high) = bounds(points().map(|(_, y)| *y));

        let mut builder = ChartBuilder::on(area);
        builder
            .caption(&self.title, ("sans-serif", 22))
            .margin(12)
            .margin_right(40)
            .x_label_area_size(40)
            .y_label_area_size(80);

        // Each combination of axes has another type, so each branch draws its own chart.
        let log_x_axis = || (left..right).log_scale();
        let log_y_axis = || (low.max(0.01)..high * 1.1).log_scale();
        let shows_percentiles = left < 1.0;
        if !self.log_x && !self.log_y {
            self.draw_lines(&mut builder.build_cartesian_2d(0.0..right, 0.0..high * 1.25)?)
        } else if shows_percentiles {
            self.draw_lines(&mut builder.build_cartesian_2d(left..right, log_y_axis())?)
        } else if self.log_y {
            self.draw_lines(&mut builder.build_cartesian_2d(log_x_axis(), log_y_axis())?)
        } else {
            self.draw_lines(&mut builder.build_cartesian_2d(log_x_axis(), 0.0..high * 1.1)?)
        }
    }

    fn draw_lines<'a, X, Y>(
        &self,
        chart: &mut ChartContext<'a, SVGBackend<'a>, Cartesian2d<X, Y>>,
    ) -> Result<()>
    where
        X: Ranged<ValueType = f64> + plotters::coord::ranged1d::ValueFormatter<f64>,
        Y: Ranged<ValueType = f64> + plotters::coord::ranged1d::ValueFormatter<f64>,
    {
        chart
            .configure_mesh()
            .light_line_style(WHITE)
            .x_desc(self.x)
            .y_desc(self.y)
            .x_label_formatter(&|x| label(*x))
            .y_label_formatter(&|y| label(*y))
            .draw()?;

        for line in &self.lines {
            let colour = colour(line.system);
            let style = colour.stroke_width(2);
            chart
                .draw_series(LineSeries::new(line.points.iter().copied(), style))?
                .label(line.system)
                .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 18, y)], style));
        }

        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .background_style(WHITE.mix(0.8))
            .draw()?;
        Ok(())
    }
}

/// Returns the lowest and the highest of values that are not negative.
fn bounds(values: impl Iterator<Item = f64> + Clone) -> (f64, f64) {
    let lowest = values.clone().fold(f64::INFINITY, f64::min);
    let highest = values.fold(0.0, f64::max);
    (lowest, highest)
}

/// A line of the summary.
pub enum Bars {
    /// The title of the following lines.
    Heading(&'static str),
    /// A measure, with the cost of raft-rocks divided by that of each peer that takes part.
    Ratios(&'static str, [Option<Spread>; 3]),
}

/// A median with the range of its rounds.
#[derive(Clone, Copy)]
pub struct Spread {
    /// The median.
    pub median: f64,
    /// The lowest and the highest value.
    pub range: [f64; 2],
}

impl Spread {
    /// Returns the ratio of the medians, with a range that covers the ratio of any two rounds.
    pub fn ratio_to(self, other: Spread) -> Spread {
        Spread {
            median: self.median / other.median,
            range: [
                self.range[0] / other.range[1],
                self.range[1] / other.range[0],
            ],
        }
    }
}

// The summary has a column of labels, and a panel of bars for each peer. Its sizes are in pixels.
const LABELS_WIDTH: i32 = 350;
const PANEL_WIDTH: i32 = 260;
const ROW_HEIGHT: i32 = 22;
/// The rows above the first line of the summary.
const HEADER_ROWS: i32 = 3;

const WIN_COLOUR: RGBColor = RGBColor(31, 119, 180);
const LOSS_COLOUR: RGBColor = RGBColor(255, 127, 14);

/// Returns an SVG with a bar for each ratio: to the left for a win, to the right for a loss.
pub fn draw_ratios(peers: [&str; 3], rows: &[Bars]) -> Result<String> {
    let bottom = ROW_HEIGHT * (HEADER_ROWS + rows.len() as i32);
    let width = (LABELS_WIDTH + 3 * PANEL_WIDTH) as u32;
    let height = (bottom + 2 * ROW_HEIGHT) as u32;
    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (width, height)).into_drawing_area();
    root.fill(&WHITE)?;

    let middles = [0, 1, 2].map(|panel| LABELS_WIDTH + panel * PANEL_WIDTH + PANEL_WIDTH / 2);
    for (peer, middle) in peers.iter().zip(middles) {
        draw_panel(&root, peer, middle, bottom)?;
    }

    let caption = "cost of raft-rocks divided by that of the peer \
                   (logarithmic; line: range of the rounds; no bar: not measured)";
    let caption_at = (LABELS_WIDTH + PANEL_WIDTH, bottom + ROW_HEIGHT);
    root.draw_text(caption, &plain(HPos::Center), caption_at)?;

    for (number, row) in (HEADER_ROWS..).zip(rows) {
        let y = number * ROW_HEIGHT;
        match *row {
            Bars::Heading(label) => root.draw_text(label, &bold(HPos::Left), (10, y))?,
            Bars::Ratios(label, ratios) => {
                root.draw_text(label, &plain(HPos::Left), (24, y))?;
                for (ratio, middle) in ratios.into_iter().zip(middles) {
                    if let Some(ratio) = ratio {
                        draw_bar(&root, ratio, middle, y)?;
                    }
                }
            }
        }
    }

    root.present()?;
    drop(root);
    Ok(svg)
}

/// Draws the headings and the grid of a peer's panel. The ratio 1 is at `middle`.
fn draw_panel(area: &Area<'_>, peer: &str, middle: i32, bottom: i32) -> Result<()> {
    const TICKS: [(f64, &str); 5] = [
        (0.0625, "1/16"),
        (0.25, "1/4"),
        (1.0, "1"),
        (4.0, "4"),
        (16.0, "16"),
    ];

    let title = format!("against {peer}");
    area.draw_text(&title, &bold(HPos::Center), (middle, ROW_HEIGHT * 3 / 4))?;
    let y = ROW_HEIGHT * 7 / 4;
    area.draw_text("raft-rocks wins", &plain(HPos::Right), (middle - 10, y))?;
    area.draw_text("raft-rocks loses", &plain(HPos::Left), (middle + 10, y))?;

    for (ratio, name) in TICKS {
        let x = middle + ratio_offset(ratio);
        let line = [(x, ROW_HEIGHT * 5 / 2), (x, bottom - ROW_HEIGHT / 2)];
        let opacity = if ratio == 1.0 { 1.0 } else { 0.12 };
        area.draw(&PathElement::new(line, BLACK.mix(opacity)))?;
        area.draw_text(name, &plain(HPos::Center), (x, bottom))?;
    }
    Ok(())
}

/// Draws a bar from `middle` to the median, a line over the range, and the median as a number.
fn draw_bar(area: &Area<'_>, ratio: Spread, middle: i32, y: i32) -> Result<()> {
    let Spread { median, range } = ratio;
    let [low, high] = range.map(|ratio| middle + ratio_offset(ratio));
    let (colour, align, label_x) = if median <= 1.0 {
        (WIN_COLOUR, HPos::Right, low - 5)
    } else {
        (LOSS_COLOUR, HPos::Left, high + 5)
    };

    let corners = [(middle, y - 7), (middle + ratio_offset(median), y + 7)];
    area.draw(&Rectangle::new(corners, colour.filled()))?;
    let line = [(low, y), (high, y)];
    area.draw(&PathElement::new(line, BLACK.stroke_width(2)))?;
    area.draw_text(&format!("{median:.2}"), &plain(align), (label_x, y))?;
    Ok(())
}

/// Returns the distance of a ratio from the middle of its panel, which shows 1/32 to 32.
fn ratio_offset(ratio: f64) -> i32 {
    const PIXELS_PER_DOUBLING: f64 = 18.0;
    (ratio.log2().clamp(-5.0, 5.0) * PIXELS_PER_DOUBLING).round() as i32
}

fn plain(align: HPos) -> TextStyle<'static> {
    text_style(FontStyle::Normal, align)
}

fn bold(align: HPos) -> TextStyle<'static> {
    text_style(FontStyle::Bold, align)
}

fn text_style(weight: FontStyle, align: HPos) -> TextStyle<'static> {
    TextStyle::from(("sans-serif", 16, weight)).pos(Pos::new(align, VPos::Center))
}

fn label(value: f64) -> String {
    match value {
        1e6.. => format!("{}M", value / 1e6),
        1e4.. => format!("{}k", value / 1e3),
        _ => format!("{value}"),
    }
}

/// Returns the colour of a system, the same in all charts.
fn colour(system: &str) -> RGBColor {
    match system {
        "raft-rocks-server" => RGBColor(214, 39, 40),
        "etcd" | "under load" => RGBColor(31, 119, 180),
        "raft-rocks" | "at rest" => RGBColor(214, 39, 40),
        "raft-rocks-threads" => RGBColor(255, 152, 150),
        "raft-engine" => RGBColor(31, 119, 180),
        "raft-engine-writer" => RGBColor(23, 60, 120),
        "raft-engine-writer-threads" => RGBColor(140, 170, 220),
        "raft-engine-batch" => RGBColor(23, 190, 207),
        "rocksdb-untuned" => RGBColor(255, 187, 120),
        "rocksdb-untuned-batch" => RGBColor(196, 156, 148),
        "rocksdb-tuned" => RGBColor(255, 127, 14),
        "rocksdb-naive" => RGBColor(188, 189, 34),
        "raw-append" => RGBColor(127, 127, 127),
        "raw-overwrite" => RGBColor(44, 160, 44),
        _ => RGBColor(148, 103, 189),
    }
}
