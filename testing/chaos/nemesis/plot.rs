//! The plot of a history: a lane for each kind of fault, above the latencies of the calls.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::history::{Call, History, Strike};
use crate::plan::Fault;

const WIDTH: u32 = 1130;
/// The height of the title and the latencies.
const BASE_HEIGHT: u32 = 440;
const LANE_HEIGHT: u32 = 18;
const LABELS_WIDTH: u32 = 170;
const RIGHT_MARGIN: u32 = 30;
const FONT: (&str, u32) = ("sans-serif", 16);

const SWAPS: RGBColor = RGBColor(214, 39, 40);
const READS: RGBColor = RGBColor(31, 119, 180);
const POWER_CUTS: RGBColor = RGBColor(255, 127, 14);
const OTHER_FAULTS: RGBColor = RGBColor(127, 127, 127);

/// The time whose slowest call a point shows.
const POINT_MILLIS: u128 = 100;
const LATENCY_MILLIS: Range<f64> = 0.3..30_000.0;
/// The least width of a fault, at which a handover is still visible.
const STRIKE_SECONDS_MIN: f64 = 0.1;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Draws a history into an SVG file.
pub fn draw(history: &History, title: &str, path: &Path) -> Result<()> {
    let faults = BTreeSet::from_iter(history.strikes.iter().map(|strike| strike.fault));
    let lanes_height = LANE_HEIGHT * (faults.len() as u32 + 1);

    let root = SVGBackend::new(path, (WIDTH, BASE_HEIGHT + lanes_height)).into_drawing_area();
    root.fill(&WHITE)?;
    let body = root
        .margin(8, 8, 0, RIGHT_MARGIN)
        .titled(title, ("sans-serif", 22))?;
    let (lanes, latencies) = body.split_vertically(lanes_height);

    let seconds = history
        .calls
        .last()
        .map_or(1.0, |call| call.time.end.as_secs_f64());
    draw_lanes(&lanes, faults, &history.strikes, seconds)?;
    draw_latencies(&latencies, history, seconds)?;
    Ok(root.present()?)
}

fn draw_lanes(
    area: &Area,
    faults: BTreeSet<Fault>,
    strikes: &[Strike],
    seconds: f64,
) -> Result<()> {
    let mut chart = ChartBuilder::on(area)
        .margin_top(8)
        .y_label_area_size(LABELS_WIDTH)
        .build_cartesian_2d(0.0..seconds, 0.0..faults.len().max(1) as f64)?;
    let label_style = TextStyle::from(FONT).pos(Pos::new(HPos::Right, VPos::Center));

    for (lane, fault) in faults.into_iter().rev().enumerate() {
        let y = lane as f64 + 0.5;
        let label = Text::new(fault.to_string(), (-8, 0), &label_style);
        chart
            .plotting_area()
            .draw(&(EmptyElement::at((0.0, y)) + label))?;
        chart.draw_series(LineSeries::new([(0.0, y), (seconds, y)], BLACK.mix(0.12)))?;

        let own = strikes.iter().filter(|strike| strike.fault == fault);
        chart.draw_series(own.map(|strike| band(strike, y - 0.35..y + 0.35, 1.0)))?;
    }
    Ok(())
}

fn draw_latencies(area: &Area, history: &History, seconds: f64) -> Result<()> {
    let mut chart = ChartBuilder::on(area)
        .x_label_area_size(44)
        .y_label_area_size(LABELS_WIDTH / 2)
        .margin_left(LABELS_WIDTH / 2)
        .build_cartesian_2d(0.0..seconds, LATENCY_MILLIS.log_scale())?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style(FONT)
        .x_desc("beginning of the call, s")
        .y_desc(format!("slowest successful call per {POINT_MILLIS} ms, ms"))
        .x_label_formatter(&f64::to_string)
        .y_label_formatter(&f64::to_string)
        .draw()?;
    chart.draw_series(
        history
            .strikes
            .iter()
            .map(|strike| band(strike, LATENCY_MILLIS, 0.15)),
    )?;

    let successes = history.calls.iter().filter(|call| call.has_succeeded());
    let (swaps, reads): (Vec<_>, Vec<_>) = successes.partition(|call| call.new_value.is_some());
    for (name, calls, colour) in [("reads", reads, READS), ("swaps", swaps, SWAPS)] {
        chart
            .draw_series(slowest(&calls).map(|point| Circle::new(point, 2, colour.filled())))?
            .label(name)
            .legend(move |(x, y)| Circle::new((x + 10, y), 3, colour.filled()));
    }

    chart
        .configure_series_labels()
        .label_font(FONT)
        .position(SeriesLabelPosition::UpperLeft)
        .background_style(WHITE.mix(0.8))
        .draw()?;
    Ok(())
}

/// Returns a rectangle over the time of a fault.
fn band(strike: &Strike, height: Range<f64>, opacity: f64) -> Rectangle<(f64, f64)> {
    let start = strike.time.start.as_secs_f64();
    let end = strike
        .time
        .end
        .as_secs_f64()
        .max(start + STRIKE_SECONDS_MIN);

    let colour = if strike.fault.is_power_cut() {
        POWER_CUTS
    } else {
        OTHER_FAULTS
    };
    Rectangle::new(
        [(start, height.start), (end, height.end)],
        colour.mix(opacity).filled(),
    )
}

/// Returns the beginning in seconds and the latency in milliseconds of each point's slowest call.
fn slowest(calls: &[&Call]) -> impl Iterator<Item = (f64, f64)> {
    let mut points = BTreeMap::new();
    for Call { time, .. } in calls {
        let millis = (time.end - time.start).as_secs_f64() * 1000.0;
        let point = points
            .entry(time.start.as_millis() / POINT_MILLIS)
            .or_insert((0.0, 0.0));
        if millis > point.1 {
            *point = (time.start.as_secs_f64(), millis);
        }
    }
    points.into_values()
}
