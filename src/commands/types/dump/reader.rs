//! The servers that read what haypile writes, and the forms that each of them takes.

use super::stream::Form;
use super::{FIELD_EXPIRE_MAX_MS, VERSION_VALKEY, kind, put_length, put_text};

/// Each stands for later versions, too, up to the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reader {
    #[default]
    Redis5,
    /// Also Valkey before 9.
    Redis7,
    /// Knows expiring fields.
    Redis74,
    /// Knows idempotent entries of streams, and pending ones without a consumer.
    Redis88,
    /// Knows expiring fields in a form of its own, and refuses RDB 12 and later.
    Valkey9,
}

impl Reader {
    pub fn of_version(version: u16) -> Option<Reader> {
        let all = [Reader::Redis5, Reader::Redis7, Reader::Redis74, Reader::Redis88, Reader::Valkey9];
        all.into_iter().find(|reader| reader.version() == version)
    }

    /// The RDB version that is written for it.
    pub fn version(self) -> u16 {
        match self {
            Reader::Redis5 => 9,
            Reader::Redis7 => 10,
            Reader::Redis74 => 12,
            Reader::Redis88 => 14,
            Reader::Valkey9 => VERSION_VALKEY,
        }
    }

    pub fn knows_expiring_fields(self) -> bool {
        !matches!(self, Reader::Redis5 | Reader::Redis7)
    }

    pub fn stream_form(self) -> Form {
        match self {
            Reader::Redis5 => Form::First,
            Reader::Redis88 => Form::Fifth,
            _ => Form::Second,
        }
    }

    /// `first_ms`: no field of the hash expires earlier; `None` if none expires.
    pub fn hash_form(self, first_ms: Option<u64>) -> HashForm {
        match first_ms.filter(|_| self.knows_expiring_fields()) {
            None => HashForm::Plain,
            Some(_) if self == Reader::Valkey9 => HashForm::Valkey,
            Some(first_ms) => HashForm::Redis { first_ms: first_ms.clamp(1, FIELD_EXPIRE_MAX_MS) },
        }
    }
}

/// How a hash is written field by field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashForm {
    /// Without expiry times.
    Plain,
    Redis {
        first_ms: u64,
    },
    Valkey,
}

impl HashForm {
    pub fn kind(self) -> u8 {
        match self {
            HashForm::Plain => kind::HASH,
            HashForm::Redis { .. } => kind::HASH_EXPIRING,
            HashForm::Valkey => kind::HASH_EXPIRING_VALKEY,
        }
    }

    /// The RDB version that introduced it.
    pub fn version(self) -> u16 {
        match self {
            HashForm::Plain => 6,
            HashForm::Redis { .. } => 12,
            HashForm::Valkey => VERSION_VALKEY,
        }
    }

    /// Appends what stands before the fields.
    pub fn put_head(self, out: &mut Vec<u8>, fields: u64) {
        if let HashForm::Redis { first_ms } = self {
            out.extend_from_slice(&first_ms.to_le_bytes());
        }
        put_length(out, fields);
    }

    pub fn put_field(self, out: &mut Vec<u8>, field: &[u8], value: &[u8], expire_ms: Option<u64>) {
        let expire_ms = expire_ms.map(|ms| ms.clamp(1, FIELD_EXPIRE_MAX_MS));
        if let HashForm::Redis { first_ms } = self {
            assert!(expire_ms.is_none_or(|ms| ms >= first_ms), "no field expires before the first");
            // The distance to the first expiry time plus one, since zero means none.
            put_length(out, expire_ms.map_or(0, |ms| ms - first_ms + 1));
        }
        put_text(out, field);
        put_text(out, value);
        if self == HashForm::Valkey {
            out.extend_from_slice(&expire_ms.map_or(-1, u64::cast_signed).to_le_bytes());
        }
    }
}
