//! Encodes the messages between nodes and the values of records. Numbers are varints, texts and lists begin with their
//! length, and the variant of an enum with its number.

use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::keyevent::Publication;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_commands::program::block::Mark;
use haypile_engine::scheduler::messages::ShardWork;
use haypile_storage::store::effects::{BodyReader, BodyWriter, Operation, Origin};
use haypile_storage::store::row::{Kind, Row, Version};
use haypile_storage::store::tx::{Effect, LastChange};
use haypile_storage::store::varint;

pub(crate) trait Wire: Sized {
    fn put(&self, out: &mut Vec<u8>);

    /// None if the bytes are no such value.
    fn take(from: &mut Bytes) -> Option<Self>;

    fn put_all(all: &[Self], out: &mut Vec<u8>) {
        (all.len() as u64).put(out);
        all.iter().for_each(|one| one.put(out));
    }

    /// Every value takes at least a byte, so a wrong length ends with the input.
    fn take_all(from: &mut Bytes) -> Option<Vec<Self>> {
        (0..u64::take(from)?).map(|_| Self::take(from)).collect()
    }
}

macro_rules! wire_struct {
    ($name:ident { $($field:ident),* }) => {
        impl Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(from: &mut Bytes) -> Option<Self> {
                Some($name { $($field: Wire::take(from)?),* })
            }
        }
    };
}

macro_rules! wire_enum {
    ($name:ident: $($number:literal $variant:ident { $($field:ident),* },)*) => {
        impl Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $($name::$variant { $($field),* } => {
                        out.push($number);
                        $($field.put(out);)*
                    })*
                }
            }

            fn take(bytes: &mut Bytes) -> Option<Self> {
                Some(match u64::take(bytes)? {
                    $($number => $name::$variant { $($field: Wire::take(bytes)?),* },)*
                    _ => return None,
                })
            }
        }
    };
}

macro_rules! wire_numbers {
    ($($name:ident),*) => {$(
        impl Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                u64::from(self.0).put(out);
            }

            fn take(from: &mut Bytes) -> Option<Self> {
                Some($name(u64::take(from)?.try_into().ok()?))
            }
        }
    )*};
}

pub(crate) use {wire_enum, wire_struct};

wire_numbers!(TableId, Slot, ShardId, Origin, Version);
wire_struct!(Mark { shard, lsn, existed, expire_ms, unknown_at_ms });
wire_struct!(Publication { sharded, channel, payload });

impl Wire for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(out, *self);
    }

    fn take(from: &mut Bytes) -> Option<u64> {
        varint::take(from).ok()
    }
}

impl Wire for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(from: &mut Bytes) -> Option<bool> {
        u64::take(from).filter(|number| *number < 2).map(|number| number == 1)
    }
}

/// The last field of a message, if earlier releases neither send nor read it.
#[derive(Debug, PartialEq)]
pub(crate) struct Trailing<T>(pub T);

impl<T: Wire + Default> Wire for Trailing<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn take(from: &mut Bytes) -> Option<Self> {
        Some(Trailing(if from.is_empty() { T::default() } else { T::take(from)? }))
    }
}

fn put_text(text: &[u8], out: &mut Vec<u8>) {
    (text.len() as u64).put(out);
    out.extend_from_slice(text);
}

impl Wire for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_text(self, out);
    }

    fn take(from: &mut Bytes) -> Option<Bytes> {
        let len = usize::try_from(u64::take(from)?).ok().filter(|len| *len <= from.len())?;
        Some(from.split_to(len))
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        T::put_all(self, out);
    }

    fn take(from: &mut Bytes) -> Option<Vec<T>> {
        T::take_all(from)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn take(from: &mut Bytes) -> Option<Option<T>> {
        if bool::take(from)? { T::take(from).map(Some) } else { Some(None) }
    }
}

impl<T: Wire, E: Wire> Wire for Result<T, E> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_ok().put(out);
        match self {
            Ok(value) => value.put(out),
            Err(error) => error.put(out),
        }
    }

    fn take(from: &mut Bytes) -> Option<Result<T, E>> {
        if bool::take(from)? { T::take(from).map(Ok) } else { E::take(from).map(Err) }
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(from: &mut Bytes) -> Option<(A, B)> {
        Some((A::take(from)?, B::take(from)?))
    }
}

impl Wire for ClientError {
    fn put(&self, out: &mut Vec<u8>) {
        put_text(self.0.as_bytes(), out);
    }

    fn take(from: &mut Bytes) -> Option<ClientError> {
        Some(ClientError::new(String::from_utf8_lossy(&Bytes::take(from)?).replace(['\r', '\n'], " ")))
    }
}

impl Wire for Kind {
    fn put(&self, out: &mut Vec<u8>) {
        (*self as u64).put(out);
    }

    fn take(from: &mut Bytes) -> Option<Kind> {
        let number = u64::take(from)?;
        Kind::ALL.into_iter().find(|kind| *kind as u64 == number)
    }
}

impl Wire for Row {
    fn put(&self, out: &mut Vec<u8>) {
        let mut encoded = Vec::new();
        self.encode_into(&mut encoded);
        put_text(&encoded, out);
    }

    fn take(from: &mut Bytes) -> Option<Row> {
        Row::decode(&Bytes::take(from)?).ok()
    }
}

/// The state of a key's migration is not sent: keys move one by one only under Codis, never in a cluster.
impl Wire for LastChange {
    fn put(&self, out: &mut Vec<u8>) {
        (self.shard, (self.lsn, self.emptied)).put(out);
    }

    fn take(from: &mut Bytes) -> Option<LastChange> {
        let (shard, (lsn, emptied)) = Wire::take(from)?;
        Some(LastChange { shard, lsn, emptied, ..LastChange::default() })
    }
}

/// A list of effects is a text: the body of a log record.
impl Wire for Effect {
    fn put(&self, out: &mut Vec<u8>) {
        Effect::put_all(std::slice::from_ref(self), out);
    }

    fn take(from: &mut Bytes) -> Option<Effect> {
        Effect::take_all(from)?.pop()
    }

    fn put_all(all: &[Effect], out: &mut Vec<u8>) {
        let mut body = Vec::new();
        BodyWriter::new(&mut body, Origin::TRANSACTION).effects(all);
        put_text(&body, out);
    }

    fn take_all(from: &mut Bytes) -> Option<Vec<Effect>> {
        let effect = |operation| match operation {
            Ok(Operation::Effect(effect)) => Some(effect),
            _ => None,
        };
        BodyReader::new(Bytes::take(from)?).ok()?.map(effect).collect()
    }
}

/// The origin, and then a text as for a list of effects. An effect that has a patch is left out.
impl Wire for ShardWork {
    fn put(&self, out: &mut Vec<u8>) {
        let mut body = Vec::new();
        let mut writer = BodyWriter::new(&mut body, Origin::TRANSACTION);
        self.logged(true).for_each(|operation| writer.operation(operation));
        self.origin.put(out);
        put_text(&body, out);
    }

    fn take(from: &mut Bytes) -> Option<ShardWork> {
        let (origin, body) = (Origin::take(from)?, BodyReader::new(Bytes::take(from)?).ok()?);
        let on_keys = body.map(|operation| operation.ok().filter(|of| !matches!(of, Operation::SlotWide(_))));
        Some(ShardWork { origin, operations: on_keys.collect::<Option<_>>()? })
    }
}
