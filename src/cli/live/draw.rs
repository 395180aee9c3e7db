//! Renders a [`Screen`] with ratatui.
//!
//! Names, bodies and errors are untrusted, so their control characters are escaped.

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
use crate::cli::output::{escape, escape_lines};
use crate::cli::record::{self, format_duration};

const HELP: &str = "\
/        filter queues          esc    back
enter    open, or explain       up, down, page keys, home, end

p        pause or resume        P      purge the queue
d        delete the message     f      promote the message
r        redrive a dead letter to its source queue
s        show messages in one state only

q        quit                   any key closes this help";

/// The title and width of each column of the queue list, after the queue's name.
const QUEUE_COLUMNS: [(&str, u16); 10] = [
    ("READY", 9),
    ("DELAYED", 9),
    ("LEASED", 8),
    ("BLOCKED", 8),
    ("DEAD", 4),
    ("CONSUMERS", 9),
    ("OLDEST", 11),
    ("IN/S", 7),
    ("OUT/S", 7),
    ("STATE", 7),
];

/// The title and width of each column of the message list, before the body.
const MESSAGE_COLUMNS: [(&str, u16); 5] =
    [("MESSAGE", 10), ("STATE", 8), ("ATTEMPTS", 8), ("AGE", 11), ("KEY", 14)];

const WARNING_STYLE: Style = Style::new().fg(Color::Red).add_modifier(Modifier::BOLD);

pub(super) fn draw_screen(frame: &mut Frame<'_>, screen: &Screen) {
    let rows = [Constraint::Length(1), Constraint::Min(3), Constraint::Length(1)];
    let [top, middle, bottom] = Layout::vertical(rows).areas(frame.area());
    frame.render_widget(title_line(screen), top);
    match &screen.opened_queue {
        Some(opened) => draw_queue_details(frame, middle, screen, opened),
        None => draw_queue_list(frame, middle, screen),
    }
    frame.render_widget(status_line(screen), bottom);
    if screen.shows_help {
        let area = centered_area(frame.area(), 70, 13);
        frame.render_widget(Clear, area);
        frame.render_widget(Paragraph::new(HELP).block(Block::bordered().title(" Keys ")), area);
    }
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
    let now = screen.report_time();
    let rows = screen.visible_queues().into_iter().map(|report| {
        let stats = report.stats.unwrap_or_default();
        let lacks_consumer = stats.consumers == 0 && stats.ready > 0;
        let paused = if screen.paused_queues.contains(&report.queue) { "paused" } else { "" };
        let cells = [
            format_count(stats.ready),
            format_count(stats.delayed),
            format_count(stats.leased),
            format_count(stats.blocked),
            format_count(stats.dead),
            stats.consumers.to_string(),
            format_age(now, stats.oldest_published_at),
            format!("{:.0}", report.published_per_second),
            format!("{:.0}", report.delivered_per_second),
            paused.to_owned(),
        ];
        // Column 5 is CONSUMERS.
        let style = |column: usize| if column == 5 && lacks_consumer { WARNING_STYLE } else { Style::new() };
        let cells =
            cells.into_iter().enumerate().map(|(column, text)| right_aligned_cell(text).style(style(column)));
        Row::new(std::iter::once(Cell::from(escape(&report.queue))).chain(cells))
    });
    draw_table(frame, area, ("NAME", &QUEUE_COLUMNS), rows.collect(), screen.selected_row);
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
        let cells = [
            record::state_name(peeked),
            peeked.attempt.to_string(),
            format_age(now, peeked.published_at),
            preview(message.ordering_key.as_bytes()),
        ];
        let sequence = Cell::from(peeked.sequence.to_string());
        let body = Cell::from(preview(&message.body));
        Row::new(std::iter::once(sequence).chain(cells.into_iter().map(Cell::from)).chain([body]))
    });
    let mut widths: Vec<_> = MESSAGE_COLUMNS.iter().map(|&(_, width)| Constraint::Length(width)).collect();
    widths.push(Constraint::Min(10));
    let titles = MESSAGE_COLUMNS.iter().map(|&(title, _)| title).chain(["BODY"]);
    let table = Table::new(rows, widths).header(Row::new(titles).dim());
    let mut state = TableState::new().with_selected(opened.selected_row);
    frame.render_stateful_widget(table.row_highlight_style(Modifier::REVERSED), middle, &mut state);
    if let Some(peeked) = opened.selected_message() {
        let title = format!(" message {} ", peeked.sequence);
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

fn draw_table(
    frame: &mut Frame<'_>,
    area: Rect,
    (first_title, columns): (&str, &[(&str, u16)]),
    rows: Vec<Row<'_>>,
    selected: usize,
) {
    let widths = columns.iter().map(|&(_, width)| Constraint::Length(width));
    let widths = std::iter::once(Constraint::Min(16)).chain(widths);
    let titles = columns.iter().map(|&(title, _)| right_aligned_cell(title.to_owned()));
    let header = Row::new(std::iter::once(Cell::from(first_title)).chain(titles)).dim();
    let table = Table::new(rows, widths).header(header).row_highlight_style(Modifier::REVERSED);
    frame.render_stateful_widget(table, area, &mut TableState::new().with_selected(selected));
}

/// A right-aligned cell.
fn right_aligned_cell(text: String) -> Cell<'static> {
    Cell::from(Line::from(text).right_aligned())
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
        let mut terminal = Terminal::new(TestBackend::new(110, 20)).unwrap();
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
}
