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
    draw_all(&out.join(name), &charts).map_err(|e| anyhow!("drawing {name}: {e:#}"))?;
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
        let points = || {
            let lines = self.lines.iter();
            lines.flat_map(|line| line.points.iter().copied())
        };
        let range = |values: &dyn Fn() -> Vec<f64>| {
            let values = values();
            let low = values.iter().copied().fold(f64::INFINITY, f64::min);
            (low, values.iter().copied().fold(0.0, f64::max))
        };
        let (left, right) = range(&|| points().map(|point| point.0).collect());
        let (low, high) = range(&|| points().map(|point| point.1).collect());
        let mut builder = ChartBuilder::on(area);
        builder
            .caption(&self.title, ("sans-serif", 22))
            .margin(12)
            .margin_right(40)
            .x_label_area_size(40)
            .y_label_area_size(80);
        // Each combination of axes has another type.
        let percentiles = left < 1.0;
        match (percentiles, self.log_y) {
            _ if !self.log_x && !self.log_y => {
                let mut chart = builder.build_cartesian_2d(0.0..right, 0.0..high * 1.25)?;
                self.draw_lines(&mut chart)
            }
            (true, _) => {
                let axes = (left..right, (low.max(0.01)..high * 1.1).log_scale());
                let mut chart = builder.build_cartesian_2d(axes.0, axes.1)?;
                self.draw_lines(&mut chart)
            }
            (false, true) => {
                let axes = (
                    (left..right).log_scale(),
                    (low.max(0.01)..high * 1.1).log_scale(),
                );
                let mut chart = builder.build_cartesian_2d(axes.0, axes.1)?;
                self.draw_lines(&mut chart)
            }
            (false, false) => {
                let axes = ((left..right).log_scale(), 0.0..high * 1.1);
                let mut chart = builder.build_cartesian_2d(axes.0, axes.1)?;
                self.draw_lines(&mut chart)
            }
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
    /// Returns the ratio of the medians, within the ratios of any two rounds.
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

/// Returns an SVG with a bar for each ratio: to the left for a win, to the right for a loss.
pub fn draw_ratios(peers: [&str; 3], rows: &[Bars]) -> Result<String> {
    const LABELS: i32 = 350;
    const PANEL: i32 = 260;
    const ROW: i32 = 22;
    const DOUBLING: f64 = 18.0;
    const TICKS: [(f64, &str); 5] = [
        (0.0625, "1/16"),
        (0.25, "1/4"),
        (1.0, "1"),
        (4.0, "4"),
        (16.0, "16"),
    ];
    let offset = |ratio: f64| (ratio.log2().clamp(-5.0, 5.0) * DOUBLING).round() as i32;
    let (mut svg, bottom) = (String::new(), ROW * (rows.len() as i32 + 3));
    let size = ((LABELS + 3 * PANEL) as u32, (bottom + 2 * ROW) as u32);
    let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    root.fill(&WHITE)?;
    let styled = |text: &str, weight: FontStyle, align, at| {
        let style = TextStyle::from(("sans-serif", 16, weight));
        root.draw_text(text, &style.pos(Pos::new(align, VPos::Center)), at)
    };
    let text = |text: &str, align, at| styled(text, FontStyle::Normal, align, at);
    let middles = [1, 3, 5].map(|halves| LABELS + PANEL * halves / 2);
    for (peer, middle) in peers.iter().zip(middles) {
        styled(
            &format!("against {peer}"),
            FontStyle::Bold,
            HPos::Center,
            (middle, ROW * 3 / 4),
        )?;
        text("raft-rocks wins", HPos::Right, (middle - 10, ROW * 7 / 4))?;
        text("raft-rocks loses", HPos::Left, (middle + 10, ROW * 7 / 4))?;
        for (ratio, name) in TICKS {
            let (x, colour) = (
                middle + offset(ratio),
                BLACK.mix(if ratio == 1.0 { 1.0 } else { 0.12 }),
            );
            root.draw(&PathElement::new(
                [(x, ROW * 5 / 2), (x, bottom - ROW / 2)],
                colour,
            ))?;
            text(name, HPos::Center, (x, bottom))?;
        }
    }
    let axis = "cost of raft-rocks divided by that of the peer (logarithmic; line: range of the rounds; \
                no bar: not measured)";
    text(axis, HPos::Center, (middles[1] - PANEL / 2, bottom + ROW))?;
    for (row, y) in rows.iter().zip((3..).map(|line| line * ROW)) {
        let (label, weight, indent, ratios) = match *row {
            Bars::Heading(label) => (label, FontStyle::Bold, 10, [None; 3]),
            Bars::Ratios(label, ratios) => (label, FontStyle::Normal, 24, ratios),
        };
        styled(label, weight, HPos::Left, (indent, y))?;
        for (ratio, x) in ratios.into_iter().zip(middles) {
            let Some(Spread {
                median: ratio,
                range,
            }) = ratio
            else {
                continue;
            };
            let [low, high] = range.map(|ratio| x + offset(ratio));
            let end = x + offset(ratio);
            let (colour, align, label_x) = if ratio <= 1.0 {
                (RGBColor(31, 119, 180), HPos::Right, low - 5)
            } else {
                (RGBColor(255, 127, 14), HPos::Left, high + 5)
            };
            root.draw(&Rectangle::new([(x, y - 7), (end, y + 7)], colour.filled()))?;
            root.draw(&PathElement::new(
                [(low, y), (high, y)],
                BLACK.stroke_width(2),
            ))?;
            text(&format!("{ratio:.2}"), align, (label_x, y))?;
        }
    }
    root.present()?;
    drop(root);
    Ok(svg)
}

fn label(value: f64) -> String {
    match value {
        v if v >= 1e6 => format!("{}M", v / 1e6),
        v if v >= 1e4 => format!("{}k", v / 1e3),
        v => format!("{v}"),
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
