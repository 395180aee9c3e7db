//! Reads message bodies from standard input or a file: all of it as one body, or one body for each line.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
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

/// Reads the next line without its `\n`, which the last line may lack. Returns `None` at the end of input.
pub(super) async fn read_line(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<Bytes>> {
    let mut line = Vec::new();
    let mut limited = reader.take(BODY_BYTES_MAX + 1);
    let bytes_read = limited.read_until(b'\n', &mut line).await.context("cannot read the next line")?;
    if bytes_read == 0 {
        return Ok(None);
    }
    if line.last() == Some(&b'\n') {
        line.pop();
    } else if u64::try_from(line.len()).is_ok_and(|length| length > BODY_BYTES_MAX) {
        bail!("a line is longer than {BODY_BYTES_MAX} bytes, which is too large for one message");
    }
    Ok(Some(line.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_line_is_a_message() {
        for (text, expected) in [
            ("", vec![]),
            ("a\nb\n", vec!["a", "b"]),
            ("a\n\nb", vec!["a", "", "b"]),
            ("\n", vec![""]),
            ("a\r\n", vec!["a\r"]),
        ] {
            let mut reader = text.as_bytes();
            let mut lines = Vec::new();
            while let Some(line) = read_line(&mut reader).await.unwrap() {
                lines.push(String::from_utf8(line.to_vec()).unwrap());
            }
            assert_eq!(lines, expected, "{text:?}");
        }
    }
}
