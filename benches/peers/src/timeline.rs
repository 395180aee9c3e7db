//! Draws the messages that arrived in each second of a run, as a line for each system.

use std::fmt::Write as _;

use crate::chart::{OURS, begin, label};
use crate::numbers::grouped;
use crate::outcome::Outcome;
use crate::settings::Settings;
use crate::tables::title;

const HEIGHT: f64 = 420.0;
const LEFT: f64 = 74.0;
/// The names of the systems stand to the right of their lines.
const RIGHT: f64 = 780.0;
const TOP: f64 = 56.0;
const BOTTOM: f64 = 380.0;
const TEXT: &str = "#0f172a";
const AXIS: &str = "#64748b";
const THEIRS: [&str; 4] = ["#0369a1", "#4d7c0f", "#7e22ce", "#475569"];
/// The number of steps between the labels of the time axis.
const TIME_STEPS: u8 = 10;

/// The chart as SVG. It shows the last run of each system.
pub fn draw(settings: &Settings, outcomes: &[Outcome]) -> String {
    let Some(first) = outcomes.first() else { return String::new() };
    let runs: Vec<_> =
        outcomes.iter().filter_map(|outcome| Some((outcome.system, &outcome.runs.last()?.timing))).collect();
    let highest = runs.iter().flat_map(|(_, timing)| &timing.each_second).fold(1.0, |a: f64, &b| a.max(b));
    let step = axis_step(highest);
    let steps = (highest / step).ceil();
    let x_of = |second: f64| LEFT + second / settings.seconds * (RIGHT - LEFT);
    let y_of = |per_s: f64| BOTTOM - per_s / (steps * step) * (BOTTOM - TOP);

    let mut svg = begin("Messages a second over time", HEIGHT);
    label(&mut svg, LEFT, 30.0, "start", TEXT, &format!("Messages a second: {}", title(settings, first)));
    for per_s in (0..).map(f64::from).take_while(|&line| line <= steps).map(|line| line * step) {
        let y = y_of(per_s);
        _ = writeln!(svg, "<path d=\"M{LEFT} {y:.1} H{RIGHT}\" stroke=\"#e2e8f0\"/>");
        label(&mut svg, LEFT - 8.0, (y + 4.0).round(), "end", AXIS, &grouped(per_s));
    }
    for place in 0..=TIME_STEPS {
        let second = settings.seconds * f64::from(place) / f64::from(TIME_STEPS);
        label(&mut svg, x_of(second), BOTTOM + 22.0, "middle", AXIS, &format!("{second:.0} s"));
    }
    let mut colours = THEIRS.into_iter().cycle();
    for (system, timing) in runs {
        let colour = if system.is_bbq() { OURS } else { colours.next().unwrap_or(AXIS) };
        _ = write!(svg, "<polyline fill=\"none\" stroke=\"{colour}\" stroke-linejoin=\"round\" points=\"");
        for (second, &count) in (1..).map(f64::from).zip(&timing.each_second) {
            _ = write!(svg, "{:.1},{:.1} ", x_of(second), y_of(count));
        }
        svg += "\"/>\n";
        label(&mut svg, RIGHT + 8.0, (y_of(timing.per_s) + 4.0).round(), "start", colour, system.name());
    }
    svg + "</svg>\n"
}

/// A round distance between grid lines, of which `highest` needs ten at most.
fn axis_step(highest: f64) -> f64 {
    let power = 10_f64.powf((highest / 10.0).log10().floor());
    [1.0, 2.0, 5.0]
        .into_iter()
        .map(|factor| factor * power)
        .find(|step| highest / step <= 10.0)
        .unwrap_or(power * 10.0)
}
