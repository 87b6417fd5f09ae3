//! The use of each resource over the written bytes, as SVG.

use std::path::Path;

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;

use super::usage::{RESOURCES, Resource, Round, Usage};

/// The rows and columns of charts, one for each resource.
const GRID: (usize, usize) = (2, 2);
const PIXELS: (u32, u32) = (1800, 1040);

const LOADED_COLOUR: RGBColor = RGBColor(31, 119, 180);
const AT_REST_COLOUR: RGBColor = RGBColor(214, 39, 40);

/// Draws a chart for each resource into the file `path`.
pub(super) fn draw(path: &Path, rounds: &[Round]) -> Result<()> {
    let root = SVGBackend::new(path, PIXELS).into_drawing_area();
    root.fill(&WHITE)?;

    for (area, resource) in root.split_evenly(GRID).iter().zip(&RESOURCES) {
        draw_chart(area, resource, rounds)?;
    }
    Ok(root.present()?)
}

fn draw_chart(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    resource: &Resource,
    rounds: &[Round],
) -> Result<()> {
    let points_of = |usage: fn(&Round) -> &Usage| {
        let point = |round: &Round| (round.written_gib, (resource.value)(usage(round)));
        Vec::from_iter(rounds.iter().map(point))
    };
    let lines = [
        (
            "under load",
            LOADED_COLOUR,
            points_of(|round| &round.loaded),
        ),
        ("at rest", AT_REST_COLOUR, points_of(|round| &round.at_rest)),
    ];
    let all_points = || lines.iter().flat_map(|(_, _, points)| points);
    let right = all_points().map(|(x, _)| *x).fold(0.0, f64::max);
    let top = all_points().map(|(_, y)| *y).fold(0.0, f64::max);

    let mut chart = ChartBuilder::on(area)
        .caption(resource.name, ("sans-serif", 22))
        .margin(12)
        .margin_right(40)
        .x_label_area_size(40)
        .y_label_area_size(80)
        .build_cartesian_2d(0.0..right, 0.0..top * 1.25)?;
    chart
        .configure_mesh()
        .light_line_style(WHITE)
        .x_desc("GiB written")
        .y_desc(resource.unit)
        .draw()?;

    for (name, colour, points) in lines {
        let style = colour.stroke_width(2);
        chart
            .draw_series(LineSeries::new(points, style))?
            .label(name)
            .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 18, y)], style));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .background_style(WHITE.mix(0.8))
        .draw()?;
    Ok(())
}
