//! Reads message bodies from standard input or a file: all of it as one body, or one body for each line.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use bbq_os::text_file;
use bytes::Bytes;
use tokio::fs::File;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};

/// The argument that stands for standard input, in place of a body or a file.
pub(super) const STANDARD_INPUT: &str = "-";
/// The maximum size of a body that is read from a file or standard input. No server accepts a larger message,
/// and the limit keeps input without line breaks from filling the memory.
const BODY_BYTES_MAX: u64 = 256 << 20;

/// Opens a file, or standard input for `-`.
pub(super) async fn open_input(path: &Path) -> Result<BufReader<Box<dyn AsyncRead + Send + Unpin>>> {
    let source: Box<dyn AsyncRead + Send + Unpin> = if path == Path::new(STANDARD_INPUT) {
        Box::new(tokio::io::stdin())
    } else {
        let file = File::open(path).await;
        Box::new(file.with_context(|| format!("cannot read {}", path.display()))?)
    };
    Ok(BufReader::new(source))
}

/// Reads all of standard input as one body.
pub(super) async fn read_standard_input() -> Result<Bytes> {
    let mut body = Vec::new();
    let mut input = tokio::io::stdin().take(BODY_BYTES_MAX + 1);
    input.read_to_end(&mut body).await.context("cannot read standard input")?;
    if u64::try_from(body.len()).is_ok_and(|length| length > BODY_BYTES_MAX) {
        bail!("standard input is longer than {BODY_BYTES_MAX} bytes, which is too large for one message");
    }
    Ok(body.into())
}

/// The lines of a text, as bodies.
pub(super) struct Lines<R> {
    reader: R,
    /// How many lines have been read, with the blank ones.
    count: u64,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    pub(super) fn new(reader: R) -> Self {
        Self { reader, count: 0 }
    }

    /// Returns the next line that is not blank, with its number and without its ending. `None` at the end of input.
    pub(super) async fn next(&mut self) -> Result<Option<(u64, Bytes)>> {
        loop {
            self.count += 1;
            let number = self.count;
            let mut bytes = Vec::new();
            let mut limited = (&mut self.reader).take(BODY_BYTES_MAX + 1);
            if limited.read_until(b'\n', &mut bytes).await.context("cannot read the next line")? == 0 {
                return Ok(None);
            }
            let has_ending = bytes.ends_with(b"\n");
            if limited.limit() == 0 && !has_ending {
                bail!(
                    "line {number} is longer than {BODY_BYTES_MAX} bytes, which is too large for one message"
                );
            }
            let line = text_file::decode(&bytes).with_context(|| format!("line {number}"))?;
            let line = line.trim_end_matches(['\r', '\n']);
            if number == 1 && !has_ending && line.contains('\r') {
                bail!("the lines end with CR alone; save the input with LF or CRLF");
            }
            if !line.trim().is_empty() {
                let range = bytes.subslice_range(line.as_bytes()).unwrap_or_default();
                return Ok(Some((number, Bytes::from(bytes).slice(range))));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn bodies(input: &[u8]) -> Result<Vec<String>, String> {
        let mut lines = Lines::new(input);
        let mut bodies = Vec::new();
        while let Some((number, body)) = lines.next().await.map_err(|error| format!("{error:#}"))? {
            bodies.push(format!("{number}:{}", str::from_utf8(&body).unwrap()));
        }
        Ok(bodies)
    }

    #[tokio::test]
    async fn each_line_with_text_is_a_message() {
        for (text, expected) in [
            ("", &[][..]),
            ("\n", &[]),
            ("a\nb\n", &["1:a", "2:b"]),
            ("a\n\n \t\r\nb", &["1:a", "4:b"]),
            ("\u{feff}a\r\n\u{feff}b\r\r\n", &["1:a", "2:b"]),
            (" größe\t\r1 \u{feff}\n", &["1: größe\t\r1 \u{feff}"]),
        ] {
            assert_eq!(bodies(text.as_bytes()).await.unwrap(), expected, "{text:?}");
        }
    }

    #[tokio::test]
    async fn input_that_would_become_wrong_bodies_is_refused_with_the_cause() {
        for (input, expected) in [
            (&b"\xff\xfea\0\r\0\n\0"[..], "line 1: it is not UTF-8"),
            (b"a\0\n\0", "UTF-16"),
            (b"\0a\0\n", "UTF-16"),
            (b"a\n\ngr\xf6\xdfe\n", "line 3: it is not UTF-8"),
            (b"a\rb\r", "CR alone"),
        ] {
            let error = bodies(input).await.unwrap_err();
            assert!(error.contains(expected), "{input:?}: {error}");
        }
    }
}
