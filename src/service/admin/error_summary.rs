//! Reduces an error text to the summary by which failures are grouped.
//!
//! A group is retried or deleted as a whole, so merging two errors does more harm than splitting one. IDs, counts and
//! addresses are masked. An exception's name and a status code are kept, although they may have digits too.

use bbq_types::stack_trace::{exception_line, is_introduction};
use http::StatusCode;

const SUMMARY_BYTES_MAX: usize = 200;
/// The end of a long line is kept, because libraries put the cause after the URL.
const END_BYTES: usize = 70;
const GAP: &str = " … ";
/// Only this much of a line is examined, so that a long error costs no more than a short one.
const LINE_BYTES_MAX: usize = 2048;

const EXCEPTION_ENDINGS: [&str; 6] = ["Error", "Exception", "Failure", "Fault", "Timeout", "Warning"];
/// The words after which any short number is a code, as in `errno 111`.
const CODE_LABELS: [&str; 7] = ["code", "err", "errno", "error", "http", "sqlstate", "status"];
/// The words that make `code` mean an error code, and not a discount code.
const CODE_QUALIFIERS: [&str; 6] = ["error", "exit", "response", "return", "status", "with"];
/// The words beside which a number from 300 to 599 is a status, as in `returned 502` and `404 response`.
const STATUS_VERBS: [&str; 9] =
    ["answered", "got", "received", "replied", "responded", "response", "returned", "returns", "with"];
const STATUS_NOUNS: [&str; 5] = ["client", "error", "response", "server", "status"];
/// The words after which a number is the key or index that was looked up.
const LOOKUPS: [&str; 3] = ["IndexError", "KeyError", "range"];
const UNITS: [&str; 9] = ["b", "kb", "kib", "mb", "mib", "min", "of", "sec", "ms"];
const HTTP_METHODS: [&str; 6] = ["DELETE", "GET", "HEAD", "PATCH", "POST", "PUT"];

/// A word of the line, between the separators around it.
#[derive(Clone, Copy, Default)]
struct Word<'a> {
    before: &'a str,
    text: &'a str,
    after: &'a str,
}

/// The headline of an error, with `*` for what varies between occurrences of the same error.
pub(super) fn summarize(error: &str) -> String {
    let line = headline(error);
    let line = &line[..line.floor_char_boundary(LINE_BYTES_MAX)];
    let words = split(line);
    let mut summary = words.first().map_or(line, |word| word.before).to_owned();
    for (index, word) in words.iter().enumerate() {
        let varies = word.text.contains(|c: char| c.is_ascii_digit() || c == '@') || is_random(word.text);
        if !varies || is_name(word, index) || is_code(&words[..index], word, words.get(index + 1)) {
            summary.push_str(word.text);
        } else {
            summary.extend([stem(word.text), "*"]);
        }
        summary.push_str(word.after);
    }
    if summary.len() > SUMMARY_BYTES_MAX {
        let start = summary.floor_char_boundary(SUMMARY_BYTES_MAX - END_BYTES - GAP.len());
        summary.replace_range(start..summary.ceil_char_boundary(summary.len() - END_BYTES), GAP);
    }
    summary
}

/// The first line, unless that only introduces a stack trace.
fn headline(error: &str) -> &str {
    let first = error.trim_start().lines().next().unwrap_or_default().trim_end();
    if is_introduction(first) { exception_line(error).unwrap_or(first) } else { first }
}

/// Whether a word without digits is an ID such as `cus_PlKjHgFdSaQwEr`, whose case changes more often than a name's.
fn is_random(word: &str) -> bool {
    let Some((_, letters)) = word.rsplit_once('_') else { return false };
    let changes = letters
        .as_bytes()
        .array_windows()
        .filter(|[one, next]| one.is_ascii_lowercase() && next.is_ascii_uppercase());
    letters.len() >= 12 && 5 * changes.count() >= letters.len()
}

fn split(line: &str) -> Vec<Word<'_>> {
    let is_separator = |c: char| c.is_whitespace() || "\"'`()[]{}<>,;:=/#*!?".contains(c);
    let starts_word = |c: char| !is_separator(c) && c != '.';
    let mut words = Vec::new();
    let (mut before, mut rest) = line.split_at(line.find(starts_word).unwrap_or(line.len()));
    while !rest.is_empty() {
        // A full stop ends the sentence, and is no part of the word.
        let text = rest[..rest.find(is_separator).unwrap_or(rest.len())].trim_end_matches('.');
        let tail = &rest[text.len()..];
        let (after, next) = tail.split_at(tail.find(starts_word).unwrap_or(tail.len()));
        words.push(Word { before, text, after });
        (before, rest) = (after, next);
    }
    words
}

/// The letters of a word such as `urllib3` or `user17`, which tell it from other words. Empty for a random ID.
fn stem(word: &str) -> &str {
    let stem = word.trim_end_matches(|c: char| c.is_ascii_digit());
    let is_lower_case = stem.len() >= 3 && stem.bytes().skip(1).all(|byte| byte.is_ascii_lowercase());
    let is_acronym = word.len() - stem.len() == 1 && stem.len() <= 5;
    let is_hexadecimal = word.len() >= 4 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_word = stem.bytes().all(|byte| byte.is_ascii_alphabetic()) && (is_lower_case || is_acronym);
    if is_word && !is_hexadecimal { stem } else { "" }
}

/// Whether the word at `index` names an exception, a module or a constant.
fn is_name(&Word { before, text, after }: &Word<'_>, index: usize) -> bool {
    if !text.starts_with(|c: char| c.is_ascii_alphabetic())
        || !text.chars().all(|c| c.is_ascii_alphanumeric() || "._$\\".contains(c))
    {
        return false;
    }
    let class = text.rsplit(['.', '$', '\\']).next().unwrap_or(text);
    let is_class = class.starts_with(|c: char| c.is_ascii_uppercase());
    if is_class && EXCEPTION_ENDINGS.iter().any(|ending| class.ends_with(ending)) {
        return true;
    }
    // A name has few and short numbers, such as those of `OAuth2` and `X509`.
    let numbers: Vec<_> = text.split(|c: char| !c.is_ascii_digit()).filter(|it| !it.is_empty()).collect();
    if numbers.len() > 2 || numbers.iter().any(|number| number.len() > 3) {
        return false;
    }
    let is_heading =
        index == 0 && (after.is_empty() || after.starts_with([':', '(']) || after.starts_with(" {"));
    let has_words = class.split(|c: char| !c.is_ascii_lowercase()).any(|letters| letters.len() >= 3);
    let is_in_path = before.ends_with("::") || after.starts_with("::");
    let is_constant = text.contains('_')
        && text.ends_with(|c: char| c.is_ascii_uppercase())
        && !text.contains(|c: char| c.is_ascii_lowercase());
    // Go's errors begin with the package, as in `oauth2: cannot fetch token`.
    let is_package = is_heading && numbers.concat().len() == 1;
    is_class && (is_in_path || has_words && (is_heading || class != text)) || is_constant || is_package
}

/// Whether `word` is a status or error code. `earlier` has the words before it.
fn is_code(earlier: &[Word<'_>], word: &Word<'_>, next: Option<&Word<'_>>) -> bool {
    let digits = word.text.trim_start_matches(|c: char| !c.is_ascii_digit());
    let prefix = word.text[..word.text.len() - digits.len()].trim_end_matches(['-', '_']);
    let is_short_number = (1..=5).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_digit());
    // The label is part of the word, as in `HTTP500` and `ERR_HTTP_404`.
    if is_one_of(prefix.rsplit('_').next().unwrap_or(prefix), &CODE_LABELS) {
        return is_short_number;
    }
    // Databases begin with a code such as `ORA-00001`, `E11000` or `(1213, "Deadlock found")`.
    let has_vendor = (1..=3).contains(&prefix.len()) && prefix.bytes().all(|byte| byte.is_ascii_uppercase());
    let begins_message = earlier.is_empty() || word.before == ": ";
    let begins_tuple = prefix.is_empty() && word.before.ends_with('(') && word.after.starts_with(", ");
    let quotes_message = word.after.contains(['"', '\'']);
    if is_short_number
        && digits.len() >= 4
        && (has_vendor && begins_message || begins_tuple && quotes_message)
    {
        return true;
    }
    // The version in `HTTP/1.1 503` does not hide the label.
    let mut labels = earlier.iter().rev().skip_while(|it| it.before.ends_with('/') && !has_letters(it.text));
    let [label, qualifier] = [labels.next(), labels.next()].map(|it| it.copied().unwrap_or_default());
    let next = next.filter(|_| word.after == " ").map_or("", |next| next.text);
    if is_unit(next) || word.before.ends_with('/') || is_one_of(label.text, &LOOKUPS) {
        return false;
    }
    is_labelled_code(qualifier.text, &label, word.text) || is_status(earlier, label.text, word, next)
}

/// Whether `label` says that `text` is a code, as in `exit status 137` and `SQLSTATE[40P01]`.
fn is_labelled_code(qualifier: &str, label: &Word<'_>, text: &str) -> bool {
    let name = label.text.to_ascii_lowercase();
    let length_max = if name == "code" && label.after == " " && !is_one_of(qualifier, &CODE_QUALIFIERS) {
        3
    } else if name.ends_with("error") && label.after.starts_with([':', '(']) {
        // The argument of an exception, as in `KeyError: 42`.
        0
    } else if CODE_LABELS.iter().any(|it| name.ends_with(it)) && !name.ends_with("barcode") {
        5
    } else {
        0
    };
    text.trim_start_matches('-').len() <= length_max
}

/// Whether `word` is a status of HTTP or SMTP, judged by its surroundings.
fn is_status(earlier: &[Word<'_>], label: &str, word: &Word<'_>, next: &str) -> bool {
    let status = StatusCode::from_bytes(word.text.as_bytes()).ok();
    let Some(status) = status.filter(|status| (300..600).contains(&status.as_u16())) else { return false };
    let begins_clause =
        earlier.is_empty() || [": ", "> ", "= ", "(", " ["].iter().any(|it| word.before.ends_with(it));
    let has_phrase = status.canonical_reason().is_some_and(|phrase| phrase.split(' ').next() == Some(next));
    let follows_request = word.before == " " && earlier.iter().any(|it| HTTP_METHODS.contains(&it.text));
    begins_clause
        || has_phrase
        || follows_request
        || is_one_of(label, &STATUS_VERBS)
        || is_one_of(next, &STATUS_NOUNS)
}

/// Whether a number before `word` is a count, as in `500 ms` and `404 rows`.
fn is_unit(word: &str) -> bool {
    let is_plural = word.bytes().all(|byte| byte.is_ascii_lowercase())
        && word.ends_with('s')
        && !["ss", "us", "is", "as"].iter().any(|ending| word.ends_with(ending));
    is_plural || is_one_of(word, &UNITS)
}

fn has_letters(word: &str) -> bool {
    word.contains(char::is_alphabetic)
}

fn is_one_of(word: &str, words: &[&str]) -> bool {
    words.iter().any(|other| other.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;

    use super::*;

    #[test]
    fn ids_counts_and_addresses_are_masked() {
        for (error, summary) in [
            ("\nNo order 4711 for 'ann@example.com'\n  at line 3", "No order * for '*'"),
            ("connect 10.0.0.7:443: refused", "connect *:*: refused"),
            ("HTTP 503 from /users/12, status: 404", "HTTP 503 from /users/*, status: 404"),
            ("GET /orders/404 failed", "GET /orders/* failed"),
            ("SMTPError: 450 try in 60 s", "SMTPError: 450 try in * s"),
            ("550 no mailbox 551", "550 no mailbox *"),
            ("order 404 not found.", "order * not found."),
            ("KeyError: 42", "KeyError: *"),
            ("KeyError: 404", "KeyError: *"),
            ("KeyError(4711)", "KeyError(*)"),
            ("index out of range [500]", "index out of range [*]"),
            (
                "no customer 'cus_PlKjHgFdSaQwEr' in get_customerAccount",
                "no customer '*' in get_customerAccount",
            ),
            ("timeout: 500 ms, with 404 rows left", "timeout: * ms, with * rows left"),
            ("invalid discount code 48213", "invalid discount code *"),
            ("no user17 in cust-12 or team_7", "no user* in * or *"),
            ("a3f9c2e1: deadbeef1 is gone", "*: * is gone"),
            ("cus_NffrFeUfNV2Hib has no ord_9XkP2aB", "* has no *"),
            ("job 123e4567-e89b-12d3-a456-426614174000 at 2027-01-09T10:00:00Z", "job * at *:*:*"),
            ("", ""),
            ("...", "..."),
        ] {
            assert_eq!(summarize(error), summary);
        }
    }

    #[test]
    fn names_of_exceptions_are_kept() {
        for error in [
            "S3UploadFailedError: access denied",
            "OAuth2Error: access denied",
            "psycopg2.OperationalError: timeout expired",
            "psycopg2.errors.DeadlockDetected: deadlock detected",
            "urllib3.exceptions.ReadTimeoutError: timeout expired",
            "task failed, caused by urllib3.exceptions.HostChanged",
            "software.amazon.awssdk.services.s3.model.S3Exception: denied",
            "Aws::S3::Errors::AccessDenied: denied",
            "Aws\\S3\\Exception\\S3Exception: denied",
            "decoding failed: Utf8Error { valid_up_to }",
            "Http404: no such page",
            "Http404",
            "oauth2: cannot fetch token",
            "Error [ERR_HTTP2_STREAM_ERROR]: stream closed",
        ] {
            assert_eq!(summarize(error), error);
        }
        assert_ne!(summarize("timeout in psycopg2"), summarize("timeout in urllib3"));
        assert_ne!(summarize("upload to S3 failed"), summarize("upload to R2 failed"));
    }

    #[test]
    fn status_codes_are_kept() {
        for error in [
            "HTTP 500",
            "HTTP500",
            "Request failed with status code 402.",
            "HTTPError: 500 Server Error: Internal Server Error for url",
            "RuntimeError: 402",
            "the gateway returned 502",
            "the gateway sent 402 Payment Required",
            "unexpected 404 response",
            "<Response [503]>",
            "Client error '429 Too Many Requests' for url",
            "An error occurred (403) when calling HeadObject",
            "POST https://pay.example/charge 402",
            "POST /charge -> 402",
            "ApiError(status_code=409)",
            "{\"statusCode\":500}",
            "[Errno 111] Connection refused",
            "exit status 137",
            "ERROR 1213: deadlock",
            "SQLSTATE[40P01]",
            "error code 21211",
            "feign.FeignException: [404] during [GET]",
            "Actual(404)",
            "ERR_HTTP_404",
            "PrismaClientKnownRequestError: P2002",
            "ORA-00001: error",
            "pymysql.err.OperationalError: (1213, 'Deadlock found')",
        ] {
            assert_eq!(summarize(error), error);
        }
        assert_eq!(summarize("HTTP/1.1 503"), "HTTP/* 503");
    }

    #[test]
    fn a_stack_trace_is_summarized_by_its_exception() {
        for error in [
            "Traceback (most recent call last):\n  File \"a.py\", line 3\n    run()\nTypeError: bad\n",
            "Traceback (most recent call last):\n  File \"a.py\", line 3\nTypeError: bad\nSee the log",
            "  + Exception Group Traceback (most recent call last):\n  |   File \"a.py\"\n  | TypeError: bad",
            "/app/a.js:10\nrun();\n^\n\nTypeError: bad\n    at main",
            "thread 'main' panicked at src/main.rs:2:5:\nTypeError: bad\nnote: run with",
            "TypeError: bad\nTraceback (most recent call last):\nKeyError: 'x'",
        ] {
            assert_eq!(summarize(error), "TypeError: bad");
        }
    }

    #[test]
    fn a_long_line_keeps_its_end() {
        let summary = summarize(&format!("{} returned 502", "é".repeat(300)));
        assert!(summary.len() <= SUMMARY_BYTES_MAX && summary.ends_with("é returned 502"), "{summary}");
    }

    #[test]
    fn any_text_has_a_short_summary() {
        let pieces =
            ["é", "4", "500", ".", " ", ":", "::", "/", "A", "b", "_", "-", "@", "Error", "code", "("];
        let mut rng = StdRng::seed_from_u64(1);
        for length in (0..200).cycle().take(2000) {
            let error: String = pieces.choose_iter(&mut rng).unwrap().take(length).copied().collect();
            assert!(summarize(&error).len() <= SUMMARY_BYTES_MAX, "{error}");
        }
    }
}
