//! Draws results as SVG images.

use anyhow::{Context as _, Result};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use shoal_tests::stats::median;

use super::sizes::column;
use crate::results::Results;

const WIDTH: u32 = 900;
const ROW_HEIGHT: u32 = 22;
const FONT: (&str, u32) = ("sans-serif", 15);
const WIN: RGBColor = RGBColor(0, 114, 178);
const LOSS: RGBColor = RGBColor(213, 94, 0);
/// Baselines that show the limit of the machine, and are no alternative to Shoal.
const BASELINES: [&str; 2] = ["Direct", "Bare splice"];

/// Draws a bar for each metric and peer, with the factor by which Shoal is better.
pub(crate) fn ratios(results: &Results) -> Result<String> {
    let mut bars = Vec::new();
    for series in &results.0 {
        for (peer, ratio) in series.ratios().filter(|(peer, _)| !BASELINES.contains(peer)) {
            bars.push((format!("{}: {peer}", series.metric.replace('`', "")), series.advantage(ratio)));
        }
    }
    let (least, most) = bars.iter().fold((0.5, 2.0), |(least, most), (_, it)| (it.min(least), it.max(most)));
    let (rows, mut svg) = (u32::try_from(bars.len())?, String::new());
    let area = SVGBackend::with_string(&mut svg, (WIDTH, rows * ROW_HEIGHT + 70)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .margin(10)
        .margin_left(WIDTH / 2)
        .x_label_area_size(45)
        .build_cartesian_2d((least * 0.8..most * 1.6).log_scale().base(2.0), 0.0..f64::from(rows))?;
    let mut mesh = chart.configure_mesh();
    mesh.disable_mesh().label_style(FONT).x_label_formatter(&|factor| format!("{factor}"));
    mesh.x_desc("Factor by which Shoal is better (below 1: worse)").draw()?;
    for (row, (label, factor)) in (0..rows).rev().map(f64::from).zip(bars) {
        let color = if factor < 1.0 { LOSS } else { WIN };
        chart.draw_series([Rectangle::new([(1.0, row + 0.15), (factor, row + 0.85)], color.filled())])?;
        let (x, y) = chart.backend_coord(&(factor.max(1.0), row + 0.5));
        let style = |side| TextStyle::from(FONT).pos(Pos::new(side, VPos::Center));
        area.draw_text(&format!("{factor:.2}"), &style(HPos::Left), (x + 5, y))?;
        area.draw_text(&label, &style(HPos::Right), (i32::try_from(WIDTH / 2)?, y))?;
    }
    drop(chart);
    area.present()?;
    drop(area);
    Ok(svg)
}

/// Draws the median of each of `metrics` against the size of the cluster.
pub(crate) fn costs(results: &Results, metrics: &[&str], sizes: &[u8]) -> Result<String> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, (WIDTH, 280)).into_drawing_area();
    area.fill(&WHITE)?;
    for (panel, metric) in area.split_evenly((1, metrics.len())).iter().zip(metrics) {
        let series = results.0.iter().find(|series| series.metric == *metric).context("a cost is missing")?;
        let point = |&size: &u8| Some((f64::from(size), median(series.values(&column(size)))?));
        let points: Vec<_> = sizes.iter().filter_map(point).collect();
        let (right, top) = points.iter().fold((0.0, 0.0), |(right, top), (x, y)| (x.max(right), y.max(top)));
        let mut chart = ChartBuilder::on(panel)
            .caption(metric, FONT)
            .margin(10)
            .x_label_area_size(40)
            .y_label_area_size(45)
            .build_cartesian_2d(0.0..right * 1.05, 0.0..top * 1.2)?;
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).label_style(FONT).x_labels(6).y_labels(6).x_desc("Nodes");
        mesh.x_label_formatter(&|nodes| format!("{nodes}")).draw()?;
        chart.draw_series(LineSeries::new(points, WIN.filled().stroke_width(2)).point_size(3))?;
    }
    area.present()?;
    drop(area);
    Ok(svg)
}
