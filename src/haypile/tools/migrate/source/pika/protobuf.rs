//! As much of Protocol Buffers as Pika's messages need: numbered fields, without a schema.

/// A message that is being encoded.
#[derive(Clone, Debug, Default)]
pub struct Message(Vec<u8>);

impl Message {
    pub fn number(mut self, field: u64, value: u64) -> Message {
        self.varint(field << 3);
        self.varint(value);
        self
    }

    pub fn bytes(mut self, field: u64, value: &[u8]) -> Message {
        self.varint(field << 3 | 2);
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
        self
    }

    pub fn message(self, field: u64, value: &Message) -> Message {
        self.bytes(field, &value.0)
    }

    pub fn encoded(&self) -> &[u8] {
        &self.0
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field<'m> {
    Number(u64),
    Bytes(&'m [u8]),
}

/// The bytes are not a valid message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("what it sends is no message of a Pika")]
pub struct Malformed;

/// The fields of a message that was received.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Fields<'m>(Vec<(u64, Field<'m>)>);

impl<'m> Fields<'m> {
    pub fn parse(mut bytes: &'m [u8]) -> Result<Fields<'m>, Malformed> {
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            let key = varint(&mut bytes)?;
            let value = match key & 7 {
                0 => Field::Number(varint(&mut bytes)?),
                2 => {
                    let length = usize::try_from(varint(&mut bytes)?).map_err(|_| Malformed)?;
                    Field::Bytes(take(&mut bytes, length)?)
                }
                // Numbers of a fixed length, which Pika's messages do not use so far.
                1 => Field::Bytes(take(&mut bytes, 8)?),
                5 => Field::Bytes(take(&mut bytes, 4)?),
                _ => return Err(Malformed),
            };
            fields.push((key >> 3, value));
        }
        Ok(Fields(fields))
    }

    /// 0 if the field is missing. If it is repeated, the last value counts.
    pub fn number(&self, field: u64) -> u64 {
        let numbers = self.0.iter().rev().find_map(|(of, value)| match value {
            Field::Number(value) if *of == field => Some(*value),
            _ => None,
        });
        numbers.unwrap_or(0)
    }

    /// All values of a repeated field.
    pub fn all(&self, field: u64) -> impl Iterator<Item = &'m [u8]> {
        self.0.iter().filter_map(move |(of, value)| match value {
            Field::Bytes(value) if *of == field => Some(*value),
            _ => None,
        })
    }

    /// Empty if the field is missing.
    pub fn bytes(&self, field: u64) -> &'m [u8] {
        self.all(field).last().unwrap_or_default()
    }

    pub fn message(&self, field: u64) -> Result<Fields<'m>, Malformed> {
        Fields::parse(self.bytes(field))
    }
}

fn take<'m>(bytes: &mut &'m [u8], length: usize) -> Result<&'m [u8], Malformed> {
    bytes.split_off(..length).ok_or(Malformed)
}

fn varint(bytes: &mut &[u8]) -> Result<u64, Malformed> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = take(bytes, 1)?[0];
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn what_was_made_is_read_back() {
        let inner = Message::default().number(1, 300);
        let made =
            Message::default().number(1, u64::MAX).bytes(2, b"db0").message(3, &inner).message(3, &inner);
        assert_eq!(inner.encoded(), [8, 0xac, 2], "as the format has it");
        let read = Fields::parse(made.encoded()).expect("it is right");
        assert_eq!((read.number(1), read.bytes(2), read.number(9)), (u64::MAX, &b"db0"[..], 0));
        assert_eq!(read.message(3).expect("it is right").number(1), 300);
        assert_eq!(read.all(3).count(), 2);
        assert_eq!(Fields::parse(&made.encoded()[..14]), Err(Malformed));
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _either = Fields::parse(&bytes);
        }
    }
}
