//! Renders a [`Screen`] with ratatui.
//!
//! Names, bodies and errors are untrusted, so their control characters are escaped. Ratatui silently cuts
//! what does not fit, so [`crate::cli::layout`] fits every table and single line first.

use std::time::{Duration, SystemTime};

use bbq_client::{Message, proto};
use indicatif::HumanBytes;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize as _};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Cell, Clear, Paragraph, Row, Table, TableState, Wrap};

use super::screen::{OpenedQueue, Screen, UserAction};
use crate::cli::inspect::preview;
use crate::cli::layout::{GAP, Placed, Priorities, clip, display_width, fit};
use crate::cli::output::{Column, escape, escape_lines, measure};
use crate::cli::record::{self, format_duration};
use crate::cli::watch::QUEUE_PRIORITIES;

const HELP: &str = "\
/        filter queues          esc    back
enter    open, or explain       up, down, page keys, home, end

p        pause or resume        P      purge the queue
d        delete the message     f      promote the message
r        redrive a dead letter to its source queue
s        show messages in one state only

q        quit                   any key closes this help";

const QUEUE_COLUMNS: [Column; 11] = [
    Column::Text("NAME"),
    Column::Number("READY"),
    Column::Number("DELAYED"),
    Column::Number("LEASED"),
    Column::Number("BLOCKED"),
    Column::Number("DEAD"),
    Column::Number("CONSUMERS"),
    Column::Number("OLDEST"),
    Column::Number("IN/S"),
    Column::Number("OUT/S"),
    Column::Text("STATE"),
];

const MESSAGE_COLUMNS: [Column; 6] = [
    Column::Number("MESSAGE"),
    Column::Text("STATE"),
    Column::Number("ATTEMPTS"),
    Column::Number("AGE"),
    Column::Text("KEY"),
    Column::Text("BODY"),
];
const MESSAGE_PRIORITIES: Priorities =
    Priorities { flexible: "BODY", ranking: &["MESSAGE", "STATE", "AGE", "ATTEMPTS", "KEY"] };
/// The width of a message's key, in cells.
const KEY_WIDTH_MAX: usize = 14;

const WARNING_STYLE: Style = Style::new().fg(Color::Red).add_modifier(Modifier::BOLD);

pub(super) fn draw_screen(frame: &mut Frame<'_>, screen: &Screen) {
    let rows = [Constraint::Length(1), Constraint::Min(3), Constraint::Length(1)];
    let [top, middle, bottom] = Layout::vertical(rows).areas(frame.area());
    frame.render_widget(clip_line(title_line(screen), top.width), top);
    match &screen.opened_queue {
        Some(opened) => draw_queue_details(frame, middle, screen, opened),
        None => draw_queue_list(frame, middle, screen),
    }
    frame.render_widget(clip_line(status_line(screen), bottom.width), bottom);
    if screen.shows_help {
        let area = centered_area(frame.area(), 70, 13);
        frame.render_widget(Clear, area);
        frame.render_widget(Paragraph::new(HELP).block(Block::bordered().title(" Keys ")), area);
    }
}

/// Shortens a line to `width` cells, with an ellipsis.
fn clip_line(mut line: Line<'_>, width: u16) -> Line<'_> {
    let mut spare = usize::from(width);
    for span in &mut line.spans {
        let wanted = display_width(&span.content);
        span.content = clip(&span.content, spare).into();
        spare = spare.saturating_sub(wanted);
    }
    line
}

fn title_line(screen: &Screen) -> Line<'_> {
    let name = match &screen.opened_queue {
        Some(opened) if opened.selection.state == proto::MessageState::Unspecified => {
            escape(&opened.selection.queue)
        }
        Some(opened) => {
            let state =
                opened.selection.state.as_str_name().trim_start_matches("MESSAGE_STATE_").to_lowercase();
            format!("{}   only {state} messages", escape(&opened.selection.queue))
        }
        None => {
            let qualifier = if screen.report.truncated { "the first " } else { "" };
            format!("{qualifier}{} queues", screen.report.queues.len())
        }
    };
    let mut spans = vec![" BBQ  ".bold(), name.into()];
    if let Some(error) = &screen.stream_error {
        let age = screen.report_time().and_then(|at| at.elapsed().ok()).map_or_else(String::new, |age| {
            format!(", data is {} old", format_duration(Duration::from_secs(age.as_secs())))
        });
        spans.push(Span::styled(format!("  no connection{age}: {}", escape(error)), WARNING_STYLE));
    }
    Line::from(spans)
}

fn status_line(screen: &Screen) -> Line<'_> {
    if let Some(action) = &screen.pending_action {
        let question = match action {
            UserAction::Purge { queue } => format!("Delete all messages of {queue} that are not leased?"),
            UserAction::Delete { sequence, .. } => format!("Delete message {sequence}?"),
            UserAction::Pause { .. } | UserAction::Promote { .. } | UserAction::Redrive { .. } => {
                "Continue?".to_owned()
            }
        };
        return Line::styled(
            format!(" {question} Press y to delete, or any other key to cancel"),
            WARNING_STYLE,
        );
    }
    if screen.is_editing_filter || !screen.filter.is_empty() && screen.opened_queue.is_none() {
        let cursor = if screen.is_editing_filter { "_" } else { "   esc shows all" };
        return Line::from(format!(" /{}{cursor}", escape(&screen.filter)));
    }
    if let Some(notice) = &screen.notice {
        return Line::from(format!(" {}", escape(notice))).bold();
    }
    Line::from(" / filter   enter open   p pause   ? help   q quit").dim()
}

fn draw_queue_list(frame: &mut Frame<'_>, area: Rect, screen: &Screen) {
    let (now, queues) = (screen.report_time(), screen.visible_queues());
    let rows = queues.iter().map(|report| {
        let stats = report.stats.unwrap_or_default();
        [
            escape(&report.queue),
            format_count(stats.ready),
            format_count(stats.delayed),
            format_count(stats.leased),
            format_count(stats.blocked),
            format_count(stats.dead),
            stats.consumers.to_string(),
            format_age(now, stats.oldest_published_at),
            format!("{:.0}", report.published_per_second),
            format!("{:.0}", report.delivered_per_second),
            record::queue_state(&stats, screen.paused_queues.contains(&report.queue)),
        ]
    });
    let needs_attention = |row: usize, title: &str| {
        let stats = queues[row].stats.unwrap_or_default();
        match title {
            "CONSUMERS" => stats.consumers == 0 && stats.ready > 0,
            "STATE" => stats.circuit_opened_at.is_some(),
            _ => false,
        }
    };
    let rows: Vec<_> = rows.collect();
    let table = fitted_table(&QUEUE_COLUMNS, &QUEUE_PRIORITIES, &rows, area.width, needs_attention);
    frame.render_stateful_widget(table, area, &mut TableState::new().with_selected(screen.selected_row));
}

fn draw_queue_details(frame: &mut Frame<'_>, area: Rect, screen: &Screen, opened: &OpenedQueue) {
    let Some(details) = &opened.details else {
        return frame.render_widget(Paragraph::new(" loading"), area);
    };
    let message_pane_height = if opened.selected_message().is_some() { area.height / 3 } else { 0 };
    let rows = [Constraint::Length(4), Constraint::Min(3), Constraint::Length(message_pane_height)];
    let [top, middle, bottom] = Layout::vertical(rows).areas(area);
    let stats = details.queue.stats.unwrap_or_default();
    let counts = format!(
        " {} ready   {} delayed   {} leased   {} blocked   {} dead   {} consumers   {}",
        stats.ready,
        stats.delayed,
        stats.leased,
        stats.blocked,
        stats.dead,
        stats.consumers,
        HumanBytes(stats.bytes)
    );
    let explained = &details.explanation;
    let explained = format!(" {} {}", escape(&explained.explanation), escape(&explained.advice));
    let text = Text::from(vec![Line::from(counts), Line::from(explained).bold()]);
    frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: false }), top);
    let now = screen.report_time();
    let rows = details.messages.iter().map(|peeked| {
        let message = Message::from(peeked.message.clone().unwrap_or_default());
        [
            peeked.sequence.to_string(),
            record::state_text(peeked),
            peeked.attempt.to_string(),
            format_age(now, peeked.published_at),
            clip(&preview(record::message_key(&message).as_bytes()), KEY_WIDTH_MAX),
            preview(&message.body),
        ]
    });
    let rows: Vec<_> = rows.collect();
    let table = fitted_table(&MESSAGE_COLUMNS, &MESSAGE_PRIORITIES, &rows, middle.width, |_, _| false);
    frame.render_stateful_widget(table, middle, &mut TableState::new().with_selected(opened.selected_row));
    if let Some(peeked) = opened.selected_message() {
        let title = format!(" message {} ", peeked.sequence);
        let title = clip_line(title.into(), bottom.width.saturating_sub(2));
        let text = Paragraph::new(message_text(opened, peeked)).wrap(Wrap { trim: false });
        frame.render_widget(text.block(Block::bordered().title(title)), bottom);
    }
}

/// Renders a message's attributes and body, with the delivery explanation if the user requested it.
fn message_text(opened: &OpenedQueue, peeked: &proto::PeekedMessage) -> Text<'static> {
    let message = Message::from(peeked.message.clone().unwrap_or_default());
    let mut lines = Vec::new();
    match &opened.message_explanation {
        Some((sequence, explained)) if *sequence == peeked.sequence => {
            let explanation = explained.explanation.lines().next().unwrap_or_default();
            lines.push(Line::from(format!("{} {}", escape(explanation), escape(&explained.advice))).bold());
        }
        Some(_) | None => {
            lines.push(Line::from("press enter to see why this message is not being delivered").dim());
        }
    }
    for (key, value) in &message.attributes {
        // The attributes of a dead letter repeat its last failure, which is shown in full below.
        let is_ours = key.starts_with("bbq-dead-letter-");
        let value = if is_ours { value.lines().next().unwrap_or_default() } else { value };
        lines.push(Line::from(format!("{}: {}", escape(key), escape(value))));
    }
    match std::str::from_utf8(&message.body) {
        Ok(text) => lines.extend(text.lines().map(|line| Line::from(escape(line)))),
        Err(_) => lines.push(Line::from(format!("({} bytes)", message.body.len()))),
    }
    if let Some(failure) = &peeked.last_failure {
        let text = format!("last failure: {}", escape_lines(&failure.error));
        lines.extend(text.lines().map(|line| Line::from(line.to_owned())));
    }
    Text::from(lines)
}

/// Builds a table of the columns that fit into `width`. `needs_attention` takes a row's index and a column's
/// title, and marks that cell.
fn fitted_table<const N: usize>(
    columns: &[Column; N],
    priorities: &Priorities,
    rows: &[[String; N]],
    width: u16,
    needs_attention: impl Fn(usize, &str) -> bool,
) -> Table<'static> {
    let placed = fit(&measure(columns, rows), priorities, usize::from(width));
    let cell = |text: &str, column: &Placed| {
        let line = Line::from(clip(text, column.width));
        Cell::from(match columns[column.index] {
            Column::Text(_) => line,
            Column::Number(_) => line.right_aligned(),
        })
    };
    let rows = rows.iter().enumerate().map(|(row, cells)| {
        Row::new(placed.iter().map(|column| {
            let style = if needs_attention(row, column.title) { WARNING_STYLE } else { Style::new() };
            cell(&cells[column.index], column).style(style)
        }))
    });
    let widths = placed.iter().map(|column| Constraint::Length(u16::try_from(column.width).unwrap_or(width)));
    let header = Row::new(placed.iter().map(|column| cell(column.title, column))).dim();
    Table::new(rows, widths).header(header).column_spacing(GAP).row_highlight_style(Modifier::REVERSED)
}

/// Shows zero as a dash, so that other counts stand out.
fn format_count(count: u64) -> String {
    if count == 0 { "-".to_owned() } else { count.to_string() }
}

fn format_age(now: Option<SystemTime>, at: Option<prost_types::Timestamp>) -> String {
    let at = at.and_then(|at| SystemTime::try_from(at).ok());
    let age = now.zip(at).map(|(now, at)| now.duration_since(at).unwrap_or_default().as_secs());
    // From one hour on, drop the seconds.
    let round = |secs: u64| if secs < 3600 { secs } else { secs / 60 * 60 };
    age.map_or_else(String::new, |secs| format_duration(Duration::from_secs(round(secs))))
}

fn centered_area(area: Rect, width: u16, height: u16) -> Rect {
    let (width, height) = (width.min(area.width), height.min(area.height));
    Rect::new((area.width - width) / 2, (area.height - height) / 2, width, height)
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::super::screen::{QueueDetails, ServerUpdate};
    use super::*;

    fn drawn(shown: &Screen) -> Terminal<TestBackend> {
        drawn_at(110, shown)
    }

    fn drawn_at(width: u16, shown: &Screen) -> Terminal<TestBackend> {
        let mut terminal = Terminal::new(TestBackend::new(width, 20)).unwrap();
        terminal.draw(|frame| draw_screen(frame, shown)).unwrap();
        terminal
    }

    fn text(terminal: &Terminal<TestBackend>) -> String {
        terminal.backend().to_string()
    }

    #[test]
    fn a_queue_with_ready_messages_and_no_consumer_is_red() {
        let queue = |name: &str, consumers| proto::QueueReport {
            queue: name.to_owned(),
            stats: Some(proto::QueueStats { ready: 1234, consumers, ..Default::default() }),
            ..Default::default()
        };
        let mut screen = Screen::new(None);
        let queues = vec![queue("served", 2), queue("abandoned", 0)];
        screen.on_update(ServerUpdate::Report(proto::WatchStatsResponse { queues, ..Default::default() }));
        let terminal = drawn(&screen);
        let text = text(&terminal);
        assert!(text.contains("abandoned") && text.contains("1234"), "{text}");
        let red = |row: u16| {
            let buffer = terminal.backend().buffer();
            (0..110).any(|column| buffer[(column, row)].style().fg == Some(Color::Red))
        };
        assert_eq!((red(2), red(3)), (false, true), "{text}");
    }

    #[test]
    fn control_characters_in_a_body_are_escaped() {
        let mut screen = Screen::new(Some("jobs"));
        let body = "\u{1b}[2Jhello\u{7}".to_owned();
        let message = Message::new(body).into();
        let peeked = proto::PeekedMessage { sequence: 7, message: Some(message), ..Default::default() };
        let selection = screen.selection().unwrap();
        let (queue, explanation) = Default::default();
        screen.on_update(ServerUpdate::QueueDetails(Box::new(QueueDetails {
            selection,
            queue,
            explanation,
            messages: vec![peeked],
        })));
        let text = text(&drawn(&screen));
        assert!(text.contains("hello") && !text.contains(['\u{1b}', '\u{7}']), "{text}");
    }

    /// The non-empty cells of a table's row.
    fn cells(terminal: &Terminal<TestBackend>, row: u16) -> Vec<String> {
        let buffer = terminal.backend().buffer();
        let line: String = (0..buffer.area.width).map(|column| buffer[(column, row)].symbol()).collect();
        line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).map(str::to_owned).collect()
    }

    fn at(seconds: i64) -> Option<prost_types::Timestamp> {
        Some(prost_types::Timestamp { seconds, nanos: 0 })
    }

    /// Asserts that at every width, each cell of `row` is one of `whole` or is text with an ellipsis.
    fn assert_no_value_is_cut(screen: &Screen, row: u16, whole: &[&str]) {
        for width in 1..=160 {
            for cell in cells(&drawn_at(width, screen), row) {
                let is_text =
                    cell.ends_with('…') && !cell.contains(|character: char| character.is_ascii_digit());
                assert!(is_text || whole.contains(&cell.as_str()), "{cell:?} at width {width}");
            }
        }
        assert_eq!(cells(&drawn_at(160, screen), row), whole);
    }

    #[test]
    fn the_queue_list_drops_columns_instead_of_cutting_values() {
        let stats = proto::QueueStats {
            ready: 12_345_678_901,
            delayed: 234_567,
            leased: 3456,
            blocked: 45_678,
            dead: 567_890,
            consumers: 67,
            oldest_published_at: at(0),
            circuit_state: proto::CircuitState::Open.into(),
            ..Default::default()
        };
        let queues = vec![proto::QueueReport {
            queue: "billing/monthly-invoices".to_owned(),
            stats: Some(stats),
            published_per_second: 78_901_234.0,
            delivered_per_second: 890.0,
            ..Default::default()
        }];
        let mut screen = Screen::new(None);
        let report = proto::WatchStatsResponse { queues, at: at(148), ..Default::default() };
        screen.on_update(ServerUpdate::Report(report));
        let name = "billing/monthly-invoices";
        let whole = [
            name,
            "12345678901",
            "234567",
            "3456",
            "45678",
            "567890",
            "67",
            "2m 28s",
            "78901234",
            "890",
            "circuit open",
        ];
        assert_no_value_is_cut(&screen, 2, &whole);
        assert_eq!(
            cells(&drawn_at(80, &screen), 2),
            [name, "12345678901", "3456", "67", "2m 28s", "circuit open"]
        );
    }

    #[test]
    fn the_message_list_drops_columns_instead_of_cutting_values() {
        let mut screen = Screen::new(Some("jobs.dead"));
        screen.on_update(ServerUpdate::Report(proto::WatchStatsResponse {
            at: at(1_052_400),
            ..Default::default()
        }));
        let peeked = proto::PeekedMessage {
            sequence: 123_456_789_012,
            state: proto::MessageState::Ready.into(),
            attempt: 25,
            published_at: at(0),
            message: Some(Message::new("send the invoice").fairness_key("acme").into()),
            dead_letter: Some(proto::DeadLetter::default()),
            ..Default::default()
        };
        let selection = screen.selection().unwrap();
        let (queue, explanation) = Default::default();
        let details = QueueDetails { selection, queue, explanation, messages: vec![peeked] };
        screen.on_update(ServerUpdate::QueueDetails(Box::new(details)));
        let whole = ["123456789012", "dead letter", "25", "12days 4h 20m", "acme", "send the invoice"];
        assert_no_value_is_cut(&screen, 6, &whole);
    }
}
