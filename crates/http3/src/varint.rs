//! QUIC's variable-length integers (RFC 9000 §16), decoded incrementally because chunks may split them.
//!
//! The top two bits are log2 of the length in bytes; the other 6, 14, 30 or 62 bits are the big-endian value.

use bytes::{Buf, BufMut, Bytes};

/// A decoder for one integer at a time.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartialVarint {
    value: u64,
    /// How many bytes of the current integer are still missing; 0 between integers.
    missing_bytes: u8,
}

impl PartialVarint {
    /// Consumes bytes from `input`. Returns the integer once it is complete, and is then ready for the next.
    pub fn take(&mut self, input: &mut Bytes) -> Option<u64> {
        while input.has_remaining() {
            let byte = input.get_u8();
            if self.missing_bytes == 0 {
                self.value = u64::from(byte & 0x3f);
                self.missing_bytes = 1 << (byte >> 6);
            } else {
                self.value = (self.value << 8) | u64::from(byte);
            }
            self.missing_bytes -= 1;
            if self.missing_bytes == 0 {
                return Some(self.value);
            }
        }
        None
    }

    /// Whether the decoder is in the middle of an integer.
    pub const fn is_partial(self) -> bool {
        self.missing_bytes != 0
    }
}

/// Writes `value`, which must be below 2^62, in as few bytes as it needs.
pub fn put(value: u64, output: &mut impl BufMut) {
    let bytes = value.to_be_bytes();
    match value {
        0..0x40 => output.put_u8(bytes[7]),
        0x40..0x4000 => output.put_slice(&[bytes[6] | 0x40, bytes[7]]),
        0x4000..0x4000_0000 => output.put_slice(&[bytes[4] | 0x80, bytes[5], bytes[6], bytes[7]]),
        _ => {
            assert!(value < 1 << 62, "{value} does not fit into a QUIC integer");
            output.put_u8(bytes[0] | 0xc0);
            output.put_slice(&bytes[1..]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_survive_any_split() {
        for value in [0, 63, 64, 16_383, 16_384, (1 << 30) - 1, 1 << 30, (1 << 62) - 1] {
            let mut encoded = Vec::new();
            put(value, &mut encoded);
            for split in 0..=encoded.len() {
                let mut partial = PartialVarint::default();
                let mut front = Bytes::copy_from_slice(&encoded[..split]);
                let mut back = Bytes::copy_from_slice(&encoded[split..]);
                let decoded = partial.take(&mut front).or_else(|| partial.take(&mut back));
                assert_eq!(decoded, Some(value));
                assert!(!partial.is_partial());
            }
        }
    }

    #[test]
    fn the_encoding_is_the_one_of_rfc_9000() {
        let mut encoded = Vec::new();
        put(151_288_809_941_952_652, &mut encoded);
        put(494_878_333, &mut encoded);
        put(15_293, &mut encoded);
        put(37, &mut encoded);
        let expected =
            [0xc2, 0x19, 0x7c, 0x5e, 0xff, 0x14, 0xe8, 0x8c, 0x9d, 0x7f, 0x3e, 0x7d, 0x7b, 0xbd, 0x25];
        assert_eq!(encoded, expected);
    }
}
