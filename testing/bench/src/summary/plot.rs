//! The plot of the ratios to the peers, as SVG.

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use raft_rocks_bench::results::Spread;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// A line of the summary.
pub enum Bars {
    /// The title of the following lines.
    Heading(&'static str),
    /// A measure, with the cost of raft-rocks divided by that of each peer that takes part.
    Ratios(&'static str, [Option<Spread>; 3]),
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
    let median = ratio.value;
    let [low, high] = ratio.range.map(|ratio| middle + ratio_offset(ratio));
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
