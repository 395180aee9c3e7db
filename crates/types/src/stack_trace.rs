//! Finds the exception in a stack trace of Python, Node.js, Java, Go, Rust, Ruby or PHP.
//!
//! Neither end of a trace identifies the error: `Traceback (most recent call last):` and `Node.js v26.0.0` are the same
//! for every crash. The server groups failures by the exception, and `bbq subscribe --exec` reports it.

/// The beginnings of lines that state an error without naming its type.
const ERROR_PREFIXES: [&str; 3] = ["panic: ", "fatal error: ", "Caused by: "];
/// The beginnings of frames, after their indentation.
const FRAME_PREFIXES: [&str; 2] = ["at ", "from "];
/// The beginnings of the indented lines that end a trace of Java, of PHP, or of a Python exception group.
const CLOSING_PREFIXES: [&str; 3] = ["... ", "thrown in ", "+-"];

/// The line that names the last exception in `text`, or `None` if `text` has no stack trace.
#[must_use]
pub fn exception_line(text: &str) -> Option<&str> {
    let lines: Vec<_> = text.lines().map(without_margin).filter(|line| !line.trim().is_empty()).collect();
    let frames_end = lines.iter().rposition(|line| is_indented(line)).unwrap_or(0);
    let named = lines.iter().enumerate().rev().find_map(|(index, &line)| {
        let mut later = lines[index + 1..].iter().copied();
        if begins_python_trace(line) {
            // Python's exception follows the frames. Its message and notes may have more lines.
            later.find(|line| !is_indented(line))
        } else if begins_rust_panic(line) {
            later.next()
        } else {
            (index < frames_end && !is_indented(line) && names_exception(line)).then_some(line)
        }
    });
    // An application's exception may have any name, such as `CardDeclined`.
    let above_frames = || lines.array_windows().rfind(|[line, next]| !is_indented(line) && is_frame(next));
    named.or_else(|| above_frames().map(|[line, _]| *line)).map(str::trim)
}

/// Whether `line` only introduces a stack trace, and says nothing about the error.
#[must_use]
pub fn is_introduction(line: &str) -> bool {
    // Node.js first quotes the source, under a line such as `/app/main.js:10`.
    let is_place =
        !line.contains(' ') && line.rsplit_once(':').is_some_and(|(_, number)| number.parse::<u32>().is_ok());
    is_place || begins_python_trace(without_margin(line)) || begins_rust_panic(line)
}

/// Whether `line` can be the last line of a stack trace, and says nothing about the error.
#[must_use]
pub fn is_ending(line: &str) -> bool {
    is_frame(line) || is_indented_with(line, &CLOSING_PREFIXES)
}

fn begins_python_trace(line: &str) -> bool {
    line.starts_with("Traceback") || line.starts_with("Exception Group Traceback")
}

fn begins_rust_panic(line: &str) -> bool {
    line.contains("panicked at") && line.ends_with(':')
}

/// Python draws a margin beside the exceptions of a group.
fn without_margin(line: &str) -> &str {
    ["| ", "+ "].iter().find_map(|margin| line.trim_start().strip_prefix(margin)).unwrap_or(line)
}

fn is_indented(line: &str) -> bool {
    line.starts_with(char::is_whitespace)
}

fn is_frame(line: &str) -> bool {
    is_indented_with(line, &FRAME_PREFIXES)
}

fn is_indented_with(line: &str, prefixes: &[&str]) -> bool {
    is_indented(line) && prefixes.iter().any(|prefix| line.trim_start().starts_with(prefix))
}

fn names_exception(line: &str) -> bool {
    let is_type = |word: &str| word.ends_with("Error") || word.ends_with("Exception");
    let mut words = line.split(' ');
    ERROR_PREFIXES.iter().any(|prefix| line.starts_with(prefix))
        || words.clone().next().is_some_and(is_type)
        || words.any(|word| word.strip_suffix(':').is_some_and(is_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PYTHON: &str = "Traceback (most recent call last):\n  File \"a.py\", line 3\n    run()\n";
    const NODE: &str = "/app/a.js:10\nthrow new TypeError(text);\n^\n\n";
    const NODE_FRAMES: &str = "\n    at main (/app/a.js:10:1) {\n  code: 'X'\n}\n\nNode.js v26.15.1\n";

    #[test]
    fn the_exception_is_found_between_the_lines_that_every_trace_has() {
        let group = "  + Exception Group Traceback (most recent call last):\n  |   File \"a.py\"\n  | ";
        let member =
            format!("{group}ExceptionGroup: all\n  +-+---- 1 ----\n    | Traceback:\n    |   File\n    | ");
        let chain = format!("{PYTHON}KeyError: 1\n\nDuring handling of the above exception:\n\n{PYTHON}");
        for (before, exception, after) in [
            (PYTHON, "ValueError: bad", "\nSee the log for details\n"),
            (PYTHON, "psycopg.errors.UniqueViolation: duplicate key", "\nDETAIL:  Key (id)=(1) exists."),
            (PYTHON, "KeyboardInterrupt", ""),
            (&chain, "TimeoutError", "\nwhile handling order 17"),
            (group, "ExceptionGroup: all (1 sub-exception)", "\n  +-+---- 1 ----"),
            (&member, "KeyError: 'id'", "\n    +------------"),
            (NODE, "RangeError: bad", NODE_FRAMES),
            (NODE, "CardDeclined: no funds", NODE_FRAMES),
            (NODE, "Error: Cannot find module 'x'", "\nRequire stack:\n- /app/a.js\n    at load"),
            (NODE, "AssertionError [ERR_ASSERTION]: not equal", "\n\n1 !== 2\n\n    at main"),
            ("", "Exception in thread \"main\" shop.Declined: no", "\n\tat Main.main(Main.java:3)"),
            (
                "WrapperException: x\n\tat A.a\n",
                "Caused by: java.lang.NullPointerException",
                "\n\t... 1 more",
            ),
            ("", "panic: nil map", "\n\ngoroutine 1 [running]:\nmain.main()\n\t/a.go:5 +0x1d\nexit status 2"),
            ("thread 'main' (7) panicked at src/main.rs:2:5:\n", "no account", "\nnote: run with"),
            ("", "a.rb:2:in 'pay': declined (RuntimeError)", "\n\tfrom a.rb:4:in '<main>'"),
            ("", "PHP Fatal error:  Uncaught Exception: no", "\nStack trace:\n#0 {main}\n  thrown in a.php"),
        ] {
            let text = format!("starting\n{before}{exception}{after}");
            assert_eq!(exception_line(&text), Some(exception), "{text}");
        }
    }

    #[test]
    fn a_log_without_frames_has_no_exception() {
        for text in ["", "\n", "TimeoutError: retrying\ndisk full", "usage:\n  pay ACCOUNT", PYTHON] {
            assert_eq!(exception_line(text), None, "{text}");
        }
    }
}
