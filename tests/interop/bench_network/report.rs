//! The benchmark's figures as a Markdown table and as an SVG chart.
//!
//! The chart sets its own colours and background, so it is legible on both light and dark pages.

use std::fmt::Write as _;

use super::{CONTENDERS, Figures, Latency, MBIT_PER_SECOND, QUEUE_MS, Row};

const WIDTH: f64 = 960.0;
const TOP: f64 = 112.0;
/// The height of one contender's bar with its margin, and of the three of a link.
const LINE: f64 = 14.0;
const GROUP: f64 = 3.0 * LINE + 14.0;
/// The left edges of the three panels, and the width of their axes.
const PANELS: [f64; 3] = [130.0, 410.0, 690.0];
const AXIS: f64 = 230.0;
/// The latency axes are logarithmic, from 1 ms to 10 s.
const DECADES: [&str; 5] = ["1 ms", "10 ms", "100 ms", "1 s", "10 s"];
/// In the order of [`CONTENDERS`].
const COLOURS: [&str; 3] = ["#c2410c", "#94a3b8", "#1d4ed8"];
const GRID: &str = "#e2e8f0";
const DARK: &str = "fill=\"#0f172a\"";
const BOLD: &str = "fill=\"#0f172a\" font-weight=\"bold\"";
const SMALL: &str = "fill=\"#475569\" font-size=\"11\"";

fn number(value: f64) -> String {
    if value < 10.0 { format!("{value:.1}") } else { format!("{value:.0}") }
}

pub fn table(rows: &[Row]) -> String {
    let mut table = String::from(
        "| round trip | loss | transport | uploads, Mbit/s | small publish alone, p50 / p99 ms | beside \
         uploads, p50 / p99 ms |\n|---:|---:|---|---:|---:|---:|\n",
    );
    let range = |latency: Latency| format!("{} / {}", number(latency.p50_ms), number(latency.p99_ms));
    for (link, figures) in rows {
        for (contender, figures) in CONTENDERS.iter().zip(figures) {
            let Figures { mbit_per_second, alone, beside_uploads } = *figures;
            let cells = [number(mbit_per_second), range(alone), range(beside_uploads)].join(" | ");
            let round_trip = link.round_trip_ms;
            let loss = link.loss_percent;
            _ = writeln!(table, "| {round_trip} ms | {loss} % | {} | {cells} |", contender.name);
        }
    }
    table
}

pub fn chart(rows: &[Row]) -> String {
    let bottom = rows.iter().fold(TOP, |y, _| y + GROUP);
    let height = bottom + 30.0;
    let mut svg = Svg(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
         font-family=\"sans-serif\" font-size=\"13\" role=\"img\">\n\
         <title>HTTP/3 and HTTP/2 on links with delay and loss</title>\n"
    ));
    svg.rectangle((0.0, 0.0), (WIDTH, height), "#ffffff");
    svg.headings(bottom);
    let mut top = TOP;
    for (link, figures) in rows {
        svg.rectangle(
            (16.0, top),
            (WIDTH - 32.0, 1.0),
            if link.loss_percent == 0 { "#64748b" } else { GRID },
        );
        let middle = top + GROUP / 2.0 + 4.0;
        svg.text((16.0, middle), DARK, &format!("{} ms, {} %", link.round_trip_ms, link.loss_percent));
        let mut y = top + 14.0;
        for (colour, figures) in COLOURS.into_iter().zip(figures) {
            svg.figures(y, colour, figures);
            y += LINE;
        }
        top += GROUP;
    }
    let note = format!(
        "{MBIT_PER_SECOND} Mbit/s with a queue of {QUEUE_MS} ms; random loss in each direction; four uploads \
         of 1 MiB at a time, on the connection of the small publishes"
    );
    svg.text((16.0, height - 10.0), SMALL, &note);
    svg.0 + "</svg>\n"
}

struct Svg(String);

impl Svg {
    /// The legend, the panels' titles, and the latency axes down to `bottom`.
    fn headings(&mut self, bottom: f64) {
        let mut x = PANELS[0];
        for (contender, colour) in CONTENDERS.iter().zip(COLOURS) {
            self.rectangle((x, 16.0), (14.0, 14.0), colour);
            self.text((x + 20.0, 28.0), DARK, contender.name);
            x += 150.0;
        }
        self.text((16.0, TOP - 8.0), SMALL, "round trip, loss");
        let titles = ["uploads", "a small publish alone", "a small publish beside uploads"];
        for (x, title) in PANELS.into_iter().zip(titles) {
            self.text((x, 62.0), BOLD, title);
        }
        self.text((PANELS[0], 80.0), SMALL, "Mbit/s; more is better");
        for &left in &PANELS[1..] {
            self.text((left, 80.0), SMALL, "p50 (dot) to p99; less is better");
            let mut x = left;
            for label in DECADES {
                self.rectangle((x, TOP), (1.0, bottom - TOP), GRID);
                self.text((x, TOP - 8.0), &format!("{SMALL} text-anchor=\"middle\""), label);
                x += AXIS / 4.0;
            }
        }
    }

    /// One contender's line across the panels, centred on `y`.
    fn figures(&mut self, y: f64, colour: &str, figures: &Figures) {
        let length = (figures.mbit_per_second / f64::from(MBIT_PER_SECOND) * AXIS).max(1.0);
        self.rectangle((PANELS[0], y - 5.0), (length, 10.0), colour);
        self.text((PANELS[0] + length + 5.0, y + 4.0), SMALL, &number(figures.mbit_per_second));
        for (left, latency) in [(PANELS[1], figures.alone), (PANELS[2], figures.beside_uploads)] {
            let x_of = |ms: f64| left + ms.log10().clamp(0.0, 4.5) * AXIS / 4.0;
            let p50 = x_of(latency.p50_ms);
            let p99 = x_of(latency.p99_ms);
            self.rectangle((p50, y - 1.5), (p99 - p50, 3.0), colour);
            _ = writeln!(self.0, "<circle cx=\"{p50:.1}\" cy=\"{y}\" r=\"4.5\" fill=\"{colour}\"/>");
        }
    }

    fn rectangle(&mut self, (x, y): (f64, f64), (width, height): (f64, f64), colour: &str) {
        _ = writeln!(
            self.0,
            "<rect x=\"{x:.1}\" y=\"{y}\" width=\"{width:.1}\" height=\"{height}\" fill=\"{colour}\"/>"
        );
    }

    fn text(&mut self, (x, y): (f64, f64), style: &str, text: &str) {
        _ = writeln!(self.0, "<text x=\"{x:.1}\" y=\"{y}\" {style}>{text}</text>");
    }
}
