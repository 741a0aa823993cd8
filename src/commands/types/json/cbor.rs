//! Reads a document as Redis 8.8 and later save it: CBOR (RFC 8949), with the typed arrays of RFC 8746.

use super::floats::Format;
use super::text::{self, Number};
use haypile_base::limits::JSON_DEPTH_MAX;

/// In the low bits of an item's first byte: its length is not given, and `BREAK` ends it.
const INDEFINITE: u8 = 31;
const BREAK: u8 = 0xff;
/// Redis's own tag for arrays of BF16.
const TAG_BF16: u64 = 0x1_0000;

/// The JSON text of a document, which still has to be parsed. None if the bytes are malformed, or hold something
/// that JSON lacks. It also gives up once the text is longer than `max_bytes`.
pub fn to_json(bytes: &[u8], max_bytes: u64) -> Option<Vec<u8>> {
    let mut reader = Reader { rest: bytes, out: Vec::new(), max_bytes };
    reader.item(0)?;
    reader.rest.is_empty().then_some(reader.out)
}

struct Reader<'b> {
    rest: &'b [u8],
    out: Vec<u8>,
    max_bytes: u64,
}

impl<'b> Reader<'b> {
    fn take(&mut self, count: u64) -> Option<&'b [u8]> {
        self.rest.split_off(..usize::try_from(count).ok()?)
    }

    /// An item's major type, the low bits of its first byte, and its argument.
    fn head(&mut self) -> Option<(u8, u8, u64)> {
        let first = self.take(1)?[0];
        let argument = match first & 31 {
            low @ ..24 => low.into(),
            low @ 24..28 => big_endian(self.take(1 << (low - 24))?.iter()),
            INDEFINITE if (2..=5).contains(&(first >> 5)) => 0,
            _ => return None,
        };
        Some((first >> 5, first & 31, argument))
    }

    fn is_at_break(&mut self) -> bool {
        self.rest.first() == Some(&BREAK) && self.take(1).is_some()
    }

    /// The content of a string whose head has been read.
    fn string(&mut self, (major, low, len): (u8, u8, u64)) -> Option<Vec<u8>> {
        let mut content = self.take(len)?.to_vec();
        while low == INDEFINITE && !self.is_at_break() {
            let (.., len) = self.head().filter(|(of, low, _)| *of == major && *low != INDEFINITE)?;
            content.extend_from_slice(self.take(len)?);
        }
        Some(content)
    }

    fn check_len(&self) -> Option<()> {
        (self.out.len() as u64 <= self.max_bytes).then_some(())
    }

    fn item(&mut self, depth: usize) -> Option<()> {
        self.check_len()?;
        match self.head()? {
            (0, _, number) => self.integer(number.into()),
            (1, _, number) => self.integer(-1 - i128::from(number)),
            head @ (3, ..) => {
                let string = text::quoted(&self.string(head)?);
                self.out.extend_from_slice(&string);
            }
            (major @ (4 | 5), low, count) if depth < JSON_DEPTH_MAX => {
                let [open, close] = if major == 4 { *b"[]" } else { *b"{}" };
                self.out.push(open);
                let mut done = 0;
                while if low == INDEFINITE { !self.is_at_break() } else { done < count } {
                    self.out.extend((done > 0).then_some(b','));
                    if major == 5 {
                        self.item(depth + 1)?;
                        self.out.push(b':');
                    }
                    self.item(depth + 1)?;
                    done += 1;
                }
                self.out.push(close);
            }
            (6, _, tag) => self.typed_array(tag)?,
            (7, 20, _) => self.out.extend_from_slice(b"false"),
            (7, 21, _) => self.out.extend_from_slice(b"true"),
            (7, 22, _) => self.out.extend_from_slice(b"null"),
            (7, 25, bits) => self.float(Format::FP16, bits)?,
            (7, 26, bits) => self.float(Format::FP32, bits)?,
            (7, 27, bits) => self.float(Format::FP64, bits)?,
            _ => return None,
        }
        Some(())
    }

    fn integer(&mut self, integer: i128) {
        self.out.extend_from_slice(itoa::Buffer::new().format(integer).as_bytes());
    }

    fn float(&mut self, format: Format, bits: u64) -> Option<()> {
        Number::Float(format.decode(bits)?).put(&mut self.out);
        Some(())
    }

    fn typed_array(&mut self, tag: u64) -> Option<()> {
        // The bits of a tag, from the highest: 010, float, signed, little-endian, and two for the size.
        let format = match tag {
            TAG_BF16 => Some(Format::BF16),
            80 | 84 => Some(Format::FP16),
            81 | 85 => Some(Format::FP32),
            82 | 86 => Some(Format::FP64),
            64..80 => None,
            _ => return None,
        };
        let size = format.map_or(1 << (tag & 3), Format::bytes);
        let head = self.head().filter(|(major, ..)| *major == 2)?;
        let bytes = self.string(head).filter(|bytes| bytes.len() % size == 0)?;
        self.out.push(b'[');
        for (at, element) in bytes.chunks(size).enumerate() {
            self.check_len()?;
            self.out.extend((at > 0).then_some(b','));
            let is_little = tag == TAG_BF16 || tag & 4 != 0;
            let bits = if is_little { big_endian(element.iter().rev()) } else { big_endian(element.iter()) };
            let unused = 64 - 8 * size;
            match format {
                Some(format) => Number::Float(format.shortest(format.decode(bits)?)).put(&mut self.out),
                None if tag & 8 != 0 => self.integer(((bits << unused).cast_signed() >> unused).into()),
                None => self.integer(bits.into()),
            }
        }
        self.out.push(b']');
        Some(())
    }
}

fn big_endian<'b>(bytes: impl Iterator<Item = &'b u8>) -> u64 {
    bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
}
