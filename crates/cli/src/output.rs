//! Everything that commands print: results as text, tables or JSON lines, hints, and progress bars.
//!
//! Invariants:
//! - A line has been flushed when the call returns. That is not enough to ack its message; see `printer`.
//! - Control characters are escaped on a terminal, where a body or a name could otherwise move the cursor or
//!   hide text. Bodies written to a file or pipe are unchanged.
//! - A closed pipe is not a failure; see [`OutputClosed`].

use std::fmt::{Display, Write as _};
use std::io::{self, IsTerminal as _, Stdout, Write};
use std::iter::once;

use anyhow::{Result, anyhow};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::Value;

use crate::global_args::GlobalArgs;
use crate::layout::{GAP, Placed, Priorities, clip, display_width, fit, fold};

/// Standard output was closed, for example by `head`. The process exits quietly.
#[derive(Debug, thiserror::Error)]
#[error("standard output was closed")]
pub struct OutputClosed;

/// Writes a command's results in the format that `--json` selects.
pub struct Output<W = Stdout> {
    format: Format,
    writer: W,
    /// The terminal's height in lines; `None` if the output is not a terminal.
    terminal_height: Option<usize>,
    /// The terminal's width in cells; `None` if the output is not a terminal, or its width is unknown.
    terminal_width: Option<usize>,
    /// Whether control characters must be escaped.
    is_terminal: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Text,
    Json,
}

impl Output {
    pub fn new(global: &GlobalArgs) -> Self {
        let writer = io::stdout();
        let size = writer.is_terminal().then(|| rustix::termios::tcgetwinsize(&writer).ok()).flatten();
        // Some terminals report 0 rows; assume the traditional 24.
        let terminal_height = size.map(|size| if size.ws_row == 0 { 24 } else { usize::from(size.ws_row) });
        let is_terminal = writer.is_terminal();
        Self {
            format: if global.json { Format::Json } else { Format::Text },
            writer,
            terminal_height,
            terminal_width: size.map(|size| usize::from(size.ws_col)).filter(|&width| width > 0),
            is_terminal,
        }
    }
}

impl<W: Write> Output<W> {
    pub(super) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints one result.
    pub fn print_result(&mut self, text: impl Display, json: &Value) -> Result<()> {
        self.print_message(text.to_string().as_bytes(), || json.clone())
    }

    /// Prints a message: its raw bytes as text, or all its fields as JSON.
    pub(super) fn print_message(&mut self, text: &[u8], json: impl FnOnce() -> Value) -> Result<()> {
        self.write(&self.message_line(text, json))
    }

    /// The line that [`Output::print_message`] prints, with its newline.
    pub(super) fn message_line(&self, text: &[u8], json: impl FnOnce() -> Value) -> Vec<u8> {
        match self.format {
            Format::Text if self.is_terminal => line_of(escape_bytes(text).as_bytes()),
            Format::Text => line_of(text),
            Format::Json => line_of(json().to_string().as_bytes()),
        }
    }

    /// Prints a result only with `--json`.
    pub(super) fn print_if_json(&mut self, json: &Value) -> Result<()> {
        match self.format {
            Format::Text => Ok(()),
            Format::Json => self.write_line(json.to_string().as_bytes()),
        }
    }

    /// Prints a table, or one JSON line per row. An empty table is replaced by the hint `empty_hint`.
    pub(super) fn print_table<const N: usize>(
        &mut self,
        columns: [Column; N],
        rows: &[([String; N], Value)],
        empty_hint: &str,
    ) -> Result<()> {
        match self.format {
            Format::Json => {
                rows.iter().try_for_each(|(_, json)| self.write_line(json.to_string().as_bytes()))
            }
            Format::Text if rows.is_empty() => {
                print_stderr(empty_hint);
                Ok(())
            }
            Format::Text => {
                let width = self.terminal_width.map_or(Width::Unlimited, Width::Fold);
                self.write_line(format_table(columns, rows.iter().map(|(cells, _)| cells), width).as_bytes())
            }
        }
    }

    /// Prints one update of a table that is refreshed regularly. On a terminal, the update replaces the
    /// previous one, and has only the rows and columns that fit.
    pub(super) fn redraw_table<const N: usize>(
        &mut self,
        heading: &str,
        columns: [Column; N],
        priorities: &'static Priorities,
        rows: &[[String; N]],
        json: impl FnOnce() -> Value,
    ) -> Result<()> {
        if self.format == Format::Json {
            return self.write_line(json().to_string().as_bytes());
        }
        let Some(terminal_height) = self.terminal_height else {
            let table = format_table(columns, rows.iter(), Width::Unlimited);
            return self.write_line(format!("{heading}\n{table}\n").as_bytes());
        };
        let visible_rows = rows.len().min(terminal_height.saturating_sub(3));
        let ellipsis = if visible_rows < rows.len() { "\n…" } else { "" };
        let width = self.terminal_width.map_or(Width::Unlimited, |width| Width::Fit(width, priorities));
        let table = format_table(columns, rows[..visible_rows].iter(), width);
        // Move the cursor home and clear the screen, in the same write as the table to avoid flicker.
        let frame = format!("\x1b[H\x1b[2J{heading}\n{table}{ellipsis}");
        self.write_line(frame.as_bytes())
    }

    fn write_line(&mut self, text: &[u8]) -> Result<()> {
        self.write(&line_of(text))
    }

    fn write(&mut self, line: &[u8]) -> Result<()> {
        self.writer.write_all(line).and_then(|()| self.writer.flush()).map_err(|error| write_error(&error))
    }
}

/// Appends the newline. A line is written in one call, so that it does not interleave with other writers of a pipe.
fn line_of(text: &[u8]) -> Vec<u8> {
    [text, b"\n"].concat()
}

/// Describes a failure of standard output.
pub(super) fn write_error(error: &io::Error) -> anyhow::Error {
    match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => OutputClosed.into(),
        _ => anyhow!("cannot write to standard output: {error}"),
    }
}

/// A column's title and alignment. The alignment is declared instead of guessed from the cells, so that text
/// which happens to consist of digits is not aligned like a number.
#[derive(Clone, Copy, Debug)]
pub(super) enum Column {
    /// Left-aligned.
    Text(&'static str),
    /// Right-aligned.
    Number(&'static str),
}

impl Column {
    pub(super) fn title(self) -> &'static str {
        let (Self::Text(title) | Self::Number(title)) = self;
        title
    }
}

/// The width that a table may take, and what happens to the columns beyond it.
#[derive(Clone, Copy)]
enum Width {
    Unlimited,
    /// They continue on the next line.
    Fold(usize),
    /// The least important ones are dropped.
    Fit(usize, &'static Priorities),
}

/// Formats a table without a trailing newline. Escapes control characters, and omits columns that are empty
/// in every row.
fn format_table<'a, const N: usize>(
    columns: [Column; N],
    rows: impl Iterator<Item = &'a [String; N]>,
    width: Width,
) -> String {
    let rows: Vec<[String; N]> =
        rows.map(|cells| std::array::from_fn(|column| escape(&cells[column]))).collect();
    let titles = columns.map(|column| column.title().to_owned());
    let shown = measure(&columns, &rows);
    let lines = match width {
        Width::Unlimited => vec![shown],
        Width::Fold(available) => fold(shown, available),
        Width::Fit(available, priorities) => vec![fit(&shown, priorities, available)],
    };
    let gap = " ".repeat(usize::from(GAP));
    let line = |cells: &[String; N], placed: &[Placed]| {
        let padded = placed.iter().map(|column| {
            let cell = clip(&cells[column.index], column.width);
            let padding = " ".repeat(column.width.saturating_sub(display_width(&cell)));
            match columns[column.index] {
                Column::Text(_) => format!("{cell}{padding}"),
                Column::Number(_) => format!("{padding}{cell}"),
            }
        });
        padded.collect::<Vec<_>>().join(&gap)
    };
    let row = |cells: &[String; N]| {
        let parts = lines.iter().map(|placed| line(cells, placed).trim_end().to_owned());
        parts.collect::<Vec<_>>().join(&format!("\n{gap}"))
    };
    once(&titles).chain(&rows).map(row).collect::<Vec<_>>().join("\n")
}

/// The columns that have a value in some row, each with the width of its widest cell or its title.
pub(super) fn measure<const N: usize>(columns: &[Column; N], rows: &[[String; N]]) -> Vec<Placed> {
    let is_shown = |index: &usize| rows.is_empty() || rows.iter().any(|cells| !cells[*index].is_empty());
    let measured = |index: usize| {
        let title = columns[index].title();
        let width = rows.iter().map(|cells| display_width(&cells[index])).fold(title.len(), usize::max);
        Placed { index, title, width }
    };
    (0..N).filter(is_shown).map(measured).collect()
}

/// Escapes all control characters, so that the text fits on one line.
pub(super) fn escape(text: &str) -> String {
    escape_except(text, &[])
}

/// Like [`escape`], but keeps the lines. Those after the first are indented, so they cannot pass for our own.
pub(super) fn escape_lines(text: &str) -> String {
    text.lines().map(|line| escape(&line.replace('\t', "    "))).collect::<Vec<_>>().join("\n    ")
}

/// Escapes control characters and bidirectional overrides, other than those in `except`.
fn escape_except(text: &str, except: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        // These are not control characters, but they reorder the following text and so can disguise it.
        let is_bidi = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (character.is_control() || is_bidi) && !except.contains(&character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Escapes invalid UTF-8 and all control characters but newline and tab.
fn escape_bytes(text: &[u8]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        escaped += &escape_except(chunk.valid(), &['\n', '\t']);
        // Some terminals interpret single bytes as C1 control characters.
        for byte in chunk.invalid() {
            _ = write!(escaped, "\\x{byte:02x}");
        }
    }
    escaped
}

/// Prints a line on standard error, escaped if that is a terminal.
pub fn print_stderr(text: impl Display) {
    let text = text.to_string();
    if io::stderr().is_terminal() {
        eprintln!("{}", escape_bytes(text.as_bytes()));
    } else {
        eprintln!("{text}");
    }
}

/// Returns a progress bar for bytes, drawn on standard error if that is a terminal.
pub fn byte_progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Column::{Number, Text};
    use super::*;

    const PRIORITIES: Priorities = Priorities { flexible: "NAME", ranking: &["OLDEST", "READY"] };

    struct BrokenPipe;

    impl Write for BrokenPipe {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn printed(format: Format, print: impl FnOnce(&mut Output<Vec<u8>>)) -> String {
        let mut output = Output {
            format,
            writer: Vec::new(),
            terminal_height: None,
            terminal_width: None,
            is_terminal: false,
        };
        print(&mut output);
        String::from_utf8(output.writer).unwrap()
    }

    #[test]
    fn each_result_is_one_line_in_both_formats() {
        let print = |output: &mut Output<Vec<u8>>| {
            output.print_result("acked 2", &json!({"acked": 2})).unwrap();
            output.print_message(b"hello", || json!({"body": "a\nb"})).unwrap();
        };
        assert_eq!(printed(Format::Text, print), "acked 2\nhello\n");
        assert_eq!(printed(Format::Json, print), "{\"acked\":2}\n{\"body\":\"a\\nb\"}\n");
    }

    #[test]
    fn a_body_is_escaped_on_a_terminal_and_raw_in_a_pipe() {
        let printed = |format, is_terminal| {
            let mut output = Output {
                format,
                writer: Vec::new(),
                terminal_height: None,
                terminal_width: None,
                is_terminal,
            };
            output.print_message(b"\x1b[2Jhi\xff", || json!({"body": "\x1b[2Jhi"})).unwrap();
            output.print_result("queue \x1b[2J", &json!({})).unwrap();
            output
                .print_table([Column::Text("BODY")], &[(["\x1b[2J".to_owned()], json!({}))], "none")
                .unwrap();
            output.writer
        };
        assert!(!printed(Format::Text, true).contains(&b'\x1b'));
        assert!(printed(Format::Text, false).starts_with(b"\x1b[2Jhi\xff\nqueue \x1b[2J\n"));
        assert!(printed(Format::Json, true).starts_with(b"{\"body\":\"\\u001b[2Jhi\"}\n"));
    }

    #[test]
    fn json_has_no_table_around_it() {
        let rows = [(["a".to_owned()], json!({"name": "a"})), (["b".to_owned()], json!({"name": "b"}))];
        let print = |output: &mut Output<Vec<u8>>| {
            output.print_table([Column::Text("NAME")], &rows, "no queues").unwrap();
        };
        assert_eq!(printed(Format::Json, print), "{\"name\":\"a\"}\n{\"name\":\"b\"}\n");
        assert_eq!(printed(Format::Text, print), "NAME\na\nb\n");
        assert_eq!(
            printed(Format::Json, |o| o.print_table([Column::Text("NAME")], &[], "none").unwrap()),
            ""
        );
    }

    #[test]
    fn a_screen_is_redrawn_on_a_terminal_and_fits_it() {
        let rows = [["a".to_owned()], ["b".to_owned()], ["c".to_owned()]];
        let drawn = |format, terminal_height| {
            let mut output = Output {
                format,
                writer: Vec::new(),
                terminal_height,
                terminal_width: None,
                is_terminal: terminal_height.is_some(),
            };
            output
                .redraw_table("now", [Column::Text("NAME")], &PRIORITIES, &rows, || json!({"n": 3}))
                .unwrap();
            String::from_utf8(output.writer).unwrap()
        };
        assert_eq!(drawn(Format::Json, Some(5)), "{\"n\":3}\n");
        assert_eq!(drawn(Format::Text, None), "now\nNAME\na\nb\nc\n\n");
        assert_eq!(drawn(Format::Text, Some(9)), "\x1b[H\x1b[2Jnow\nNAME\na\nb\nc\n");
        assert_eq!(drawn(Format::Text, Some(5)), "\x1b[H\x1b[2Jnow\nNAME\na\nb\n…\n");
    }

    #[test]
    fn a_broken_pipe_is_reported_as_output_closed() {
        let mut output = Output {
            format: Format::Text,
            writer: BrokenPipe,
            terminal_height: None,
            terminal_width: None,
            is_terminal: false,
        };
        assert!(output.print_result("x", &Value::Null).unwrap_err().is::<OutputClosed>());
    }

    #[test]
    fn columns_line_up() {
        let rows = [
            ["jobs".to_owned(), "9".to_owned(), "a".to_owned()],
            ["grün".to_owned(), "1200".to_owned(), String::new()],
        ];
        let expected = "\
NAME  READY  NOTE
jobs      9  a
grün   1200";
        assert_eq!(
            format_table([Text("NAME"), Number("READY"), Text("NOTE")], rows.iter(), Width::Unlimited),
            expected
        );
    }

    #[test]
    fn a_text_column_of_digits_stays_left_aligned() {
        let rows = [["1", "5"], ["12", "1234"]].map(|cells| cells.map(str::to_owned));
        let expected = "\
BODY  READY
1         5
12     1234";
        assert_eq!(format_table([Text("BODY"), Number("READY")], rows.iter(), Width::Unlimited), expected);
    }

    #[test]
    fn an_empty_column_is_omitted() {
        let rows = [["a", "", ""], ["b", "", "1"]].map(|cells| cells.map(str::to_owned));
        let columns = [Text("NAME"), Number("DEAD"), Number("SIZE")];
        assert_eq!(format_table(columns, rows.iter(), Width::Unlimited), "NAME  SIZE\na\nb        1");
        assert_eq!(format_table(columns, [].iter(), Width::Unlimited), "NAME  DEAD  SIZE");
    }

    #[test]
    fn control_characters_in_a_cell_are_escaped() {
        let rows = [["\u{1b}[2J\n".to_owned()]];
        assert_eq!(format_table([Text("BODY")], rows.iter(), Width::Unlimited), "BODY\n\\u{1b}[2J\\n");
    }

    #[test]
    fn only_newlines_and_tabs_stay_unescaped() {
        assert_eq!(escape_bytes("grün\t日本 \u{1f525}\n".as_bytes()), "grün\t日本 \u{1f525}\n");
        let escaped = escape_bytes(b"\x1b]0;title\x07\x1b[2J\r\x7f");
        assert_eq!(escaped, r"\u{1b}]0;title\u{7}\u{1b}[2J\r\u{7f}");
        assert_eq!(escape_bytes("\u{9b}2J \u{202e}exe.txt".as_bytes()), r"\u{9b}2J \u{202e}exe.txt");
        assert_eq!(escape_bytes(b"a\x9b2J\xff"), r"a\x9b2J\xff");
    }

    #[test]
    fn a_narrow_terminal_gets_whole_values_at_every_width() {
        let columns = [Text("NAME"), Number("READY"), Number("OLDEST")];
        let rows = [["some-jobs", "1234567", "2m 28s"].map(str::to_owned)];
        for width in 9..40 {
            let folded = format_table(columns, rows.iter(), Width::Fold(width));
            let fitted = format_table(columns, rows.iter(), Width::Fit(width, &PRIORITIES));
            assert!(folded.lines().chain(fitted.lines()).all(|line| display_width(line) <= width), "{width}");
            assert!(rows[0].iter().all(|cell| folded.contains(cell.as_str())), "{folded}");
            assert_eq!(fitted.contains("READY"), fitted.contains("1234567"), "{fitted}");
            assert_eq!(fitted.contains("OLDEST"), fitted.contains("2m 28s"), "{fitted}");
        }
        let folded = format_table(columns, rows.iter(), Width::Fold(20));
        assert_eq!(folded, "NAME         READY\n  OLDEST\nsome-jobs  1234567\n  2m 28s");
        let fitted = format_table(columns, rows.iter(), Width::Fit(20, &PRIORITIES));
        assert_eq!(fitted, "NAME       OLDEST\nsome-jobs  2m 28s");
    }
}
