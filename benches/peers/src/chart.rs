//! Draws the chart: throughput as bars, with the latency range next to them.
//!
//! It sets its own colours and background, so it is legible on both light and dark pages.

use std::fmt::Write as _;

use crate::case::Case;
use crate::numbers::{grouped, ms, rounded};
use crate::outcome::{Outcome, find};
use crate::settings::Settings;
use crate::system::System;
use crate::tables::title;

const WIDTH: f64 = 960.0;
const ROW: f64 = 34.0;
const TOP: f64 = 74.0;
/// The horizontal layout: the name column and the two panels.
const NAMES: f64 = 210.0;
const SPEED: (f64, f64) = (222.0, 540.0);
const LATENCY: (f64, f64) = (640.0, 920.0);
/// The colour of BBQ in every chart.
pub const OURS: &str = "#c2410c";
const THEIRS: &str = "#64748b";

/// The chart as SVG. It shows the first table of the page.
pub fn draw(settings: &Settings, outcomes: &[Outcome]) -> String {
    let Some(first) = outcomes.first() else { return String::new() };
    let shown = outcomes.iter().filter(|outcome| (outcome.nodes, outcome.case) == (first.nodes, first.case));
    let measured: Vec<_> = shown.filter_map(|outcome| Some((outcome, outcome.speed()?))).collect();
    let paced = |outcome: &Outcome| {
        find(outcomes, outcome.system, outcome.nodes, Case::Paced).filter(|paced| !paced.runs.is_empty())
    };
    let latencies: Vec<_> =
        measured.iter().filter_map(|(outcome, _)| latency(paced(outcome)?, settings.rate)).collect();
    let decades = decades(&latencies);
    let rows = measured.iter().fold(0.0, |rows, _| rows + 1.0);
    let height = TOP + rows * ROW + 46.0;
    let fastest = measured.iter().map(|(_, speed)| speed.median).fold(1.0, f64::max);
    let mut svg = begin("Messages a second and latency, side by side", height);
    label(&mut svg, SPEED.0, 30.0, "start", "#0f172a\" font-weight=\"bold", "messages a second, end to end");
    label(&mut svg, SPEED.0, 50.0, "start", "#64748b", &title(settings, first));
    if !latencies.is_empty() {
        let title = format!("ms at {} msg/s: p50 to p99", grouped(f64::from(settings.rate)));
        label(&mut svg, LATENCY.0, 30.0, "start", "#0f172a\" font-weight=\"bold", &title);
        axis(&mut svg, TOP + rows * ROW, decades);
    }
    let mut y = TOP;
    for (outcome, speed) in measured {
        let colour = colour(outcome.system);
        label(&mut svg, NAMES, y + 17.0, "end", "#0f172a", outcome.system.name());
        let length = (speed.median / fastest * (SPEED.1 - SPEED.0)).max(1.0);
        _ = writeln!(
            svg,
            "<rect x=\"{}\" y=\"{}\" width=\"{length:.1}\" height=\"20\" rx=\"2\" fill=\"{colour}\"/>",
            SPEED.0,
            y + 2.0
        );
        label(&mut svg, SPEED.0 + length + 6.0, y + 17.0, "start", "#0f172a", &rounded(speed.median));
        match paced(outcome).map(|paced| latency(paced, settings.rate)) {
            None => {}
            Some(Some(latency)) => spread(&mut svg, y + 12.0, colour, latency, decades),
            Some(None) => label(&mut svg, LATENCY.0 + 8.0, y + 17.0, "start", "#64748b", "can't keep up"),
        }
        y += ROW;
    }
    svg + "</svg>\n"
}

/// The start of an SVG document with a white background.
pub fn begin(title: &str, height: f64) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" \
         font-size=\"13\" role=\"img\">\n<title>{title}</title>\n\
         <rect width=\"{WIDTH}\" height=\"{height}\" fill=\"#ffffff\"/>\n"
    )
}

fn colour(system: System) -> &'static str {
    if system.is_bbq() { OURS } else { THEIRS }
}

/// The median p50 and p99, if the system kept up.
fn latency(paced: &Outcome, rate: u32) -> Option<[f64; 2]> {
    let p50 = paced.spread(|run| run.timing.p50_us)?;
    let p99 = paced.spread(|run| run.timing.p99_us)?;
    paced.keeps_up(rate).then_some([p50.median, p99.median])
}

/// The range of the latency axis: the powers of ten, in microseconds, that enclose all values shown.
fn decades(latencies: &[[f64; 2]]) -> (f64, f64) {
    let (low, high) =
        latencies.iter().fold((f64::MAX, 1.0_f64), |(low, high), &[p50, p99]| (low.min(p50), high.max(p99)));
    if low > high { (3.0, 4.0) } else { (low.log10().floor(), high.log10().ceil()) }
}

fn x_of(us: f64, (low, high): (f64, f64)) -> f64 {
    LATENCY.0 + (us.max(1.0).log10() - low) / (high - low).max(1.0) * (LATENCY.1 - LATENCY.0)
}

fn axis(svg: &mut String, bottom: f64, (low, high): (f64, f64)) {
    let mut exponent = low;
    while exponent <= high {
        let us = 10_f64.powf(exponent);
        let x = x_of(us, (low, high));
        _ = writeln!(svg, "<path d=\"M{x:.1} {} V{bottom}\" stroke=\"#e2e8f0\"/>", TOP - 8.0);
        label(svg, x, TOP - 14.0, "middle", "#64748b", &format!("{}", us / 1000.0));
        exponent += 1.0;
    }
}

fn spread(svg: &mut String, y: f64, colour: &str, latency: [f64; 2], decades: (f64, f64)) {
    let [p50, p99] = latency.map(|us| x_of(us, decades));
    _ = writeln!(svg, "<path d=\"M{p50:.1} {y} H{p99:.1}\" stroke=\"{colour}\" stroke-width=\"4\"/>");
    let values = format!("p50 {} ms, p99 {} ms", ms(latency[0]), ms(latency[1]));
    _ = writeln!(
        svg,
        "<circle cx=\"{p50:.1}\" cy=\"{y}\" r=\"6\" fill=\"{colour}\"><title>{values}</title></circle>"
    );
}

/// Appends a line of text.
pub fn label(svg: &mut String, x: f64, y: f64, anchor: &str, fill: &str, text: &str) {
    _ = writeln!(
        svg,
        "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" fill=\"{fill}\">{text}</text>"
    );
}
