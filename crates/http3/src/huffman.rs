//! Decodes Huffman-coded string literals (RFC 9204 §4.1.2, with the code of RFC 7541 appendix B).
//!
//! The code is canonical: codes of equal length are consecutive and ordered by symbol. So the table needs
//! only the symbols of each length, not the codes.

/// The symbols, grouped by code length in bits.
#[rustfmt::skip]
const SYMBOLS_BY_CODE_LENGTH: [(u32, &[u8]); 21] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, &[0, 36, 64, 91, 93, 126]),
    (14, b"^}"),
    (15, b"<`{"),
    (19, &[92, 195, 208]),
    (20, &[128, 130, 131, 162, 184, 194, 224, 226]),
    (21, &[153, 161, 167, 172, 176, 177, 179, 209, 216, 217, 227, 229, 230]),
    (22, &[129, 132, 133, 134, 136, 146, 154, 156, 160, 163, 164, 169, 170, 173, 178, 181, 185, 186, 187, 189,
           190, 196, 198, 228, 232, 233]),
    (23, &[1, 135, 137, 138, 139, 140, 141, 143, 147, 149, 150, 151, 152, 155, 157, 158, 165, 166, 168, 174,
           175, 180, 182, 183, 188, 191, 197, 231, 239]),
    (24, &[9, 142, 144, 145, 148, 159, 171, 206, 215, 225, 236, 237]),
    (25, &[199, 207, 234, 235]),
    (26, &[192, 193, 200, 201, 202, 205, 210, 213, 218, 219, 238, 240, 242, 243, 255]),
    (27, &[203, 204, 211, 212, 214, 221, 222, 223, 241, 244, 245, 246, 247, 248, 250, 251, 252, 253, 254]),
    (28, &[2, 3, 4, 5, 6, 7, 8, 11, 12, 14, 15, 16, 17, 18, 19, 20, 21, 23, 24, 25, 26, 27, 28, 29, 30, 31,
           127, 220, 249]),
    (30, &[10, 13, 22]),
];

/// Returns `None` for invalid padding or an EOS symbol (RFC 7541 §5.2).
pub(super) fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(encoded.len() * 8 / 5);
    let mut encoded = encoded.iter();
    // `window` holds the next `window_bits` bits of input, left-aligned.
    let mut window = 0_u64;
    let mut window_bits = 0;
    loop {
        while window_bits <= 56
            && let Some(&byte) = encoded.next()
        {
            window |= u64::from(byte) << (56 - window_bits);
            window_bits += 8;
        }
        // The last byte is padded with ones.
        if window_bits < 8 && window.leading_ones() == window_bits {
            return Some(text);
        }
        let (symbol, code_length) = decode_first_symbol(window)?;
        window_bits = window_bits.checked_sub(code_length)?;
        window <<= code_length;
        text.push(symbol);
    }
}

/// The symbol at the top of `window` and its code length; `None` for EOS, which must not be sent.
fn decode_first_symbol(mut window: u64) -> Option<(u8, u32)> {
    for (code_length, symbols) in SYMBOLS_BY_CODE_LENGTH {
        if let Some(&symbol) = symbols.get(usize::try_from(window >> (64 - code_length)).ok()?) {
            return Some((symbol, code_length));
        }
        window -= (symbols.len() as u64) << (64 - code_length);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_of_rfc_7541_are_decoded() {
        assert_eq!(decode(b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff").unwrap(), b"www.example.com");
        assert_eq!(decode(b"\xa8\xeb\x10\x64\x9c\xbf").unwrap(), b"no-cache");
        assert_eq!(decode(b"").unwrap(), b"");
    }

    #[test]
    fn invalid_padding_and_eos_are_rejected() {
        assert_eq!(decode(&[0b0000_0111]).unwrap(), b"0");
        for invalid in [&[0b0000_0110][..], &[0b0000_0111, 0xff], &[0xff; 4]] {
            assert_eq!(decode(invalid), None, "{invalid:?}");
        }
    }
}
