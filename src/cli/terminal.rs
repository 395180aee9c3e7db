//! Escapes untrusted text for a terminal. Output to a file or a pipe stays unchanged.
//! Control sequences in a body, a name or an error could move the cursor, hide text or type for the user.

use std::fmt::{Display, Write as _};
use std::io::{self, IsTerminal as _};

/// A text with its control characters written out, but for some.
pub(super) fn written_out(text: &str, but: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        // Not all of these are control characters: some turn the direction of what follows, so that it reads as something else.
        let turns = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (character.is_control() || turns) && !but.contains(&character) {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// A text in which nothing but newlines and tabs has an effect.
pub(super) fn visible(text: &[u8]) -> String {
    let mut shown = String::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        shown += &written_out(chunk.valid(), &['\n', '\t']);
        // Some terminals take single bytes for control characters.
        chunk.invalid().iter().for_each(|byte| _ = write!(shown, "\\x{byte:02x}"));
    }
    shown
}

/// Tells something on standard error.
pub fn tell(text: impl Display) {
    let text = text.to_string();
    if io::stderr().is_terminal() {
        eprintln!("{}", visible(text.as_bytes()));
    } else {
        eprintln!("{text}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_but_newlines_and_tabs_has_an_effect() {
        assert_eq!(visible("grün\t日本 \u{1f525}\n".as_bytes()), "grün\t日本 \u{1f525}\n");
        let driving = visible(b"\x1b]0;title\x07\x1b[2J\r\x7f");
        assert_eq!(driving, r"\u{1b}]0;title\u{7}\u{1b}[2J\r\u{7f}");
        assert_eq!(visible("\u{9b}2J \u{202e}exe.txt".as_bytes()), r"\u{9b}2J \u{202e}exe.txt");
        assert_eq!(visible(b"a\x9b2J\xff"), r"a\x9b2J\xff");
    }
}
