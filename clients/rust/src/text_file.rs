//! The reader of the text files that people write: settings, profiles, tokens, certificates and key sets.
//!
//! The server compiles this file too, as `bbq_os::text_file`, so it uses only the standard library.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The largest text file. The limit also stops a read from a device that has no end.
const FILE_BYTES_MAX: u64 = 16 << 20;
pub(crate) const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Reads a file of UTF-8 text, without its byte order mark. Blocks.
///
/// # Errors
/// If the file cannot be read, is too large, or is not such text.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?).map(str::to_owned)
}

/// Reads a PEM file. One that was joined from several can have a byte order mark before each section, where it would
/// hide that section. Blocks.
///
/// # Errors
/// As [`read`].
pub fn read_pem(path: &Path) -> io::Result<String> {
    let bytes = read_bytes(path)?;
    let text = decode(&bytes)
        .map_err(|error| io::Error::new(error.kind(), format!("{error}; convert DER to PEM")))?;
    Ok(text.replace(BYTE_ORDER_MARK, ""))
}

/// Reads a file that may be text or binary. Blocks.
///
/// # Errors
/// If the file cannot be read, or is too large.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(FILE_BYTES_MAX + 1);
    file.read_to_end(&mut bytes)?;
    if file.limit() == 0 {
        let problem =
            format!("it is larger than {} MiB; check that it is the right file", FILE_BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

/// Returns the text in `bytes`, without a byte order mark at its start.
///
/// # Errors
/// If it is not UTF-8, or has a NUL byte: UTF-16 without a byte order mark is often valid UTF-8.
pub fn decode(bytes: &[u8]) -> io::Result<&str> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.map(|text| text.trim_start_matches(BYTE_ORDER_MARK)).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "it is not UTF-8 text; save it as UTF-8 (PowerShell's > writes UTF-16, and Excel a Windows code page)",
        )
    })
}
