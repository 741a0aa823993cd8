//! Splits an RDB file into its keys while it is being received. Knows no socket, and does not interpret
//! values.
//!
//! Reads the files of Redis 2.8 to 8.10 and of Valkey up to 9.1. A value is returned as RESTORE takes it: an RDB file has the same bytes,
//! without the footer. A large collection is returned in parts, so that memory holds no more than a part, or a
//! single element, and what has arrived behind it. Source: rdb.c and rdb.h of Redis 7.0 and 7.4.

use super::BUFFER_KEEP_BYTES;
use super::unsupported::Unsupported;
pub use super::unsupported::readable;
use haypile_base::limits::{REDIS_PART_BYTES, REDIS_WHOLE_MAX_BYTES};
use haypile_commands::types::dump::extent::{self, Part, Reached, Step, Walk};
use haypile_commands::types::dump::foreign::{self, Skip, Type};
use haypile_commands::types::dump::{
    self, Refused, Source, StreamForm, Templates, VERSION_VALKEY, Value, kind, module,
};
use haypile_storage::store::row::Kind;
use std::borrow::Cow;
use std::ops::Range;

const MAGICS: [&[u8]; 2] = [b"REDIS", b"VALKEY"];
const HEADER_BYTES: usize = 9;
/// The version that Redis 2.8 writes.
const VERSION_MIN: u16 = 6;

/// First bytes of entries, besides the types of values.
mod code {
    /// From version 15 on.
    pub const TEMPLATE: u8 = 242;
    /// From version 13 on.
    pub const KEY_METADATA: u8 = haypile_commands::types::dump::kind::KEY_METADATA;
    /// Of Valkey.
    pub const SLOT_IMPORT: u8 = 243;
    pub const SLOT_INFO: u8 = 244;
    pub const FUNCTION: u8 = 245;
    pub const FUNCTION_RC: u8 = 246;
    pub const MODULE_AUX: u8 = 247;
    pub const IDLE: u8 = 248;
    pub const FREQ: u8 = 249;
    pub const AUX: u8 = 250;
    pub const RESIZE_DB: u8 = 251;
    pub const EXPIRE_MS: u8 = 252;
    pub const EXPIRE_S: u8 = 253;
    pub const SELECT_DB: u8 = 254;
    pub const END: u8 = 255;
}

/// Why a file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("byte {at} of the RDB file: {what}")]
pub struct Error {
    /// Offset of the entry in the file.
    pub at: u64,
    pub what: Flaw,
}

impl Error {
    /// The error, with the name of the option that leaves out what haypile does not support.
    pub fn with_option(&self, option: &str) -> String {
        match &self.what {
            Flaw::Unsupported(what) => what.refusal(option),
            _ => self.to_string(),
        }
    }
}

/// What is wrong with an RDB file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    #[error("this is no RDB file of Redis: it begins with \"{0}\"")]
    Magic(String),
    #[error("RDB version {0} is not read, only {VERSION_MIN} to {max} and Valkey's {VERSION_VALKEY}", max = dump::VERSION_READ_MAX)]
    Version(String),
    #[error("unknown type of entry {0}")]
    Code(u8),
    #[error("key \"{key}\" is of type {kind}, which is unknown")]
    Kind { key: String, kind: u8 },
    #[error(
        "key \"{key}\" is a value of module {module} in an early form, which only that module could pass over"
    )]
    ModuleValue { key: String, module: String },
    #[error("haypile does not support {0}")]
    Unsupported(Unsupported),
    #[error("the Valkey was importing slots, so it had only some of their keys")]
    SlotImport,
    #[error("an entry is malformed")]
    Content,
    #[error("an entry is longer than {0} bytes")]
    TooLong(u64),
    #[error("the value of key \"{key}\", or one element of it, is longer than {max} bytes")]
    ValueTooLong { key: String, max: u64 },
    #[error("the database number {0} is too large")]
    Db(u64),
    #[error("the checksum is wrong: the file was damaged")]
    Checksum,
}

/// Contents of a file, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The header is valid.
    Begin { version: u16 },
    /// Information about the file or the server that wrote it.
    Aux { name: String, value: String },
    /// A function library. `Tokenizer::function` returns its code.
    Function,
    /// A key, or a part of a large collection. `Tokenizer::key` returns it.
    Key,
    /// Something that is left out: see `Tokenizer::without_modules`. A module's auxiliary record always is, as it is no key.
    Skipped(Unsupported),
    /// The end of the file. The checksum is right, or missing.
    End,
}

/// A key and its value. Borrowed from the tokenizer's buffer.
#[derive(Clone, Copy, Debug)]
pub struct Key<'t> {
    pub db: u32,
    pub name: &'t [u8],
    /// Milliseconds since the epoch, never 0. Comes with every part of a key: it may pass between two of them.
    pub expire_ms: Option<u64>,
    pub share: ValuePart,
    pub payload: Payload<'t>,
}

/// How much of a key's value the payload has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ValuePart {
    #[default]
    Whole,
    /// The first elements of a large collection.
    First,
    /// More elements of the last key.
    More,
}

/// A value in the format of RESTORE, in pieces: its type, the beginning, what the file has, the end, the footer.
#[derive(Clone, Copy, Debug)]
pub struct Payload<'t>([&'t [u8]; 5]);

impl<'t> Payload<'t> {
    /// Concatenated, they are the payload.
    pub fn pieces(&self) -> [&'t [u8]; 5] {
        self.0
    }

    /// Whether it is a hash whose fields may expire.
    pub fn has_expiring_fields(&self) -> bool {
        matches!(self.0[0], [kind::HASH_EXPIRING_RC..=kind::HASH_EXPIRING_LISTPACK])
    }

    /// The value, if it is a string.
    pub fn string(&self) -> Option<Cow<'t, [u8]>> {
        let [kind, _, body, ..] = self.0;
        if *kind != [dump::plain_kind(Kind::String, StreamForm::Second)] {
            return None;
        }
        // A malformed payload is reported later, when RESTORE decodes it.
        Source::new(body, u64::MAX).text().ok()
    }

    #[expect(clippy::len_without_is_empty, reason = "no payload is empty")]
    pub fn len(&self) -> usize {
        self.0.iter().map(|piece| piece.len()).sum()
    }
}

/// The current key, and where its value is in the buffer.
#[derive(Debug, Default)]
struct Found {
    kind: [u8; 1],
    name: Vec<u8>,
    value: Part,
    footer: Vec<u8>,
    expire_ms: Option<u64>,
    share: ValuePart,
}

/// An entry that may not be complete yet.
#[derive(Debug)]
struct Entry {
    code: u8,
    /// Walks over what follows the first byte, or over the value once the key's name is known.
    walk: Walk,
    /// Where the walk began, or where it goes on behind what was cut off.
    from: usize,
    stage: Stage,
    /// The first elements of the value were returned.
    cut: bool,
}

/// What the walk of an entry passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// An entry that is no key.
    Other,
    Name,
    /// The number before a value: the id of a module, or that of a template.
    Id,
    Value,
    /// A hash that refers to a template, and where in the buffer it begins.
    Referring(usize),
}

impl Entry {
    fn new(code: u8, stage: Stage, walk: Walk, from: usize) -> Entry {
        Entry { code, walk, from, stage, cut: false }
    }
}

/// A JSON document or a Bloom filter that is not complete yet.
struct HeldValue {
    skip: Skip,
    /// What has been passed of it in the buffer.
    value: Range<usize>,
}

/// Reads one file: feed bytes, then advance until it needs more.
pub struct Tokenizer {
    value_max_bytes: u64,
    buffer: Vec<u8>,
    /// Bytes of the buffer that the last event covers. They are removed before the next event.
    consumed: usize,
    /// Bytes of the file before the buffer.
    passed: u64,
    digest: dump::Crc64Digest,
    version: u16,
    entry: Option<Entry>,
    db: u32,
    expire_ms: Option<u64>,
    found: Found,
    function: Vec<u8>,
    ended: bool,
    templates: Templates,
    /// What haypile does not support is passed over. How often it was.
    skips: bool,
    skipped: u64,
    skip: Option<Skip>,
    /// The module whose auxiliary record is being passed.
    auxiliary: Option<String>,
    held: Option<HeldValue>,
    /// Classes of a key's metadata that have not begun.
    classes_left: u64,
}

impl Tokenizer {
    /// No string, no element of a collection and no other entry may be longer than `value_max_bytes` in the file.
    pub fn new(value_max_bytes: u64) -> Tokenizer {
        Tokenizer {
            value_max_bytes,
            buffer: Vec::new(),
            consumed: 0,
            passed: 0,
            digest: dump::CRC64.digest(),
            version: 0,
            entry: None,
            db: 0,
            expire_ms: None,
            found: Found::default(),
            function: Vec::new(),
            ended: false,
            templates: Templates::default(),
            skips: false,
            skipped: 0,
            skip: None,
            auxiliary: None,
            held: None,
            classes_left: 0,
        }
    }

    /// Passes over values and data of modules, and over arrays, instead of failing.
    pub fn without_modules(self) -> Tokenizer {
        Tokenizer { skips: true, ..self }
    }

    /// How many of these were passed over.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Adds the next bytes of the file. They are all held, so the caller must call `advance` until it needs
    /// more.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.forget();
        self.buffer.extend_from_slice(bytes);
    }

    /// The next event. None if more bytes are needed, and after the end. After an error the tokenizer cannot
    /// be used any more.
    pub fn advance(&mut self) -> Result<Option<Event>, Error> {
        loop {
            self.forget();
            if self.ended {
                return Ok(None);
            }
            let told = match self.skip.take() {
                Some(skip) => self.pass(skip),
                None if self.version == 0 => self.header(),
                None if self.classes_left > 0 => self.class(),
                None => match self.held.take() {
                    Some(held) => self.hold(held),
                    None => self.entry(),
                },
            };
            match told.map_err(|what| Error { at: self.passed, what })? {
                Parsed::Event(event) => return Ok(Some(event)),
                Parsed::Nothing => {}
                Parsed::More => return Ok(None),
            }
        }
    }

    /// The key of the last event.
    pub fn key(&self) -> Key<'_> {
        let Found { kind, name, value, footer, expire_ms, share } = &self.found;
        let payload = Payload([kind, &value.head, &self.buffer[value.body.clone()], value.tail, footer]);
        Key { db: self.db, name, expire_ms: *expire_ms, share: *share, payload }
    }

    /// The code of the function library of the last event.
    pub fn function(&self) -> &[u8] {
        &self.function
    }

    /// The bytes received behind the end of the file.
    pub fn into_rest(mut self) -> Vec<u8> {
        self.forget();
        self.buffer
    }

    fn forget(&mut self) {
        if self.consumed == 0 {
            return;
        }
        self.digest.update(&self.buffer[..self.consumed]);
        self.passed += self.consumed as u64;
        self.found.value = Part::default();
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        self.buffer.shrink_to(BUFFER_KEEP_BYTES);
    }

    fn header(&mut self) -> Result<Parsed, Flaw> {
        let Some(header) = self.buffer.get(..HEADER_BYTES) else { return Ok(Parsed::More) };
        let digits = MAGICS.iter().find_map(|magic| header.strip_prefix(*magic));
        let digits = digits.ok_or_else(|| Flaw::Magic(readable(header)))?;
        let mut versions = (VERSION_MIN..=dump::VERSION_READ_MAX).chain([VERSION_VALKEY]);
        let known = versions.find(|version| dump::header(*version).as_bytes() == header);
        self.version = known.ok_or_else(|| Flaw::Version(readable(digits)))?;
        self.consumed = HEADER_BYTES;
        Ok(Parsed::Event(Event::Begin { version: self.version }))
    }

    fn entry(&mut self) -> Result<Parsed, Flaw> {
        let mut entry = match (self.entry.take(), self.buffer.first()) {
            (Some(entry), _) => entry,
            (None, Some(&code)) => match layout(code, self.version)? {
                Some(steps) => Entry::new(code, Stage::Other, Walk::whole(steps, 1), 1),
                None => Entry::new(code, Stage::Name, Walk::whole(&[Step::Text], 1), 1),
            },
            (None, None) => return Ok(Parsed::More),
        };
        loop {
            let end = match entry.walk.go(&self.buffer[entry.from..]) {
                Ok(Reached::End(end)) => entry.from + end,
                Ok(Reached::Beyond(least)) => {
                    self.check(&entry, least)?;
                    self.entry = Some(entry);
                    return Ok(Parsed::More);
                }
                Ok(Reached::Cut) => {
                    let part = entry.walk.cut();
                    let share = if entry.cut { ValuePart::More } else { ValuePart::First };
                    let told = self.key_found(&entry, part, share);
                    (entry.from, entry.cut) = (0, true);
                    self.entry = Some(entry);
                    return Ok(told);
                }
                Err(_) => return Err(Flaw::Content),
            };
            self.check(&entry, (end - entry.from) as u64)?;
            let code = entry.code;
            entry = match entry.stage {
                Stage::Other => {
                    self.consumed = end;
                    return self.understand(code, 1..end);
                }
                Stage::Name => {
                    self.found.name = self.text(entry.from..end)?;
                    if code == kind::ARRAY && self.has_version(14) {
                        return self.unsupported_key(Type::Array, Skip::array(), end);
                    }
                    self.value_entry(code, end)?
                }
                Stage::Id => {
                    let id = self.source(entry.from..end).length().map_err(|_| Flaw::Content)?;
                    if code == kind::MODULE_2 && module::is_known(id) {
                        self.held = Some(HeldValue { skip: Skip::module(), value: entry.from..end });
                        return Ok(Parsed::Nothing);
                    } else if code != kind::HASH_REFERRING {
                        return self.module_value(code, id, end);
                    }
                    let count = self.templates.names(id).map_err(|_| Flaw::Content)?.len();
                    Entry::new(
                        code,
                        Stage::Referring(entry.from),
                        Walk::whole(&[Step::Text], count as u64),
                        end,
                    )
                }
                Stage::Referring(from) => return self.referring_hash(code, from..end),
                Stage::Value => {
                    let share = if entry.cut { ValuePart::More } else { ValuePart::Whole };
                    let told = self.key_found(&entry, entry.walk.rest(), share);
                    self.expire_ms = None;
                    return Ok(told);
                }
            };
        }
    }

    /// Whether it is a file of Redis, of this RDB version or a later one.
    fn has_version(&self, version: u16) -> bool {
        (version..VERSION_VALKEY).contains(&self.version)
    }

    /// Fails if an entry of at least `least` bytes is too long.
    fn check(&self, entry: &Entry, least: u64) -> Result<(), Flaw> {
        let max = self.value_max_bytes;
        match least > max {
            false => Ok(()),
            true if matches!(entry.stage, Stage::Other | Stage::Name) => Err(Flaw::TooLong(max)),
            true => Err(Flaw::ValueTooLong { key: self.name(), max }),
        }
    }

    fn name(&self) -> String {
        readable(&self.found.name)
    }

    /// The entry for a value that begins at `from`.
    fn value_entry(&self, kind: u8, from: usize) -> Result<Entry, Flaw> {
        let (stage, walk) = match kind {
            kind::MODULE | kind::MODULE_2 => (Stage::Id, Walk::whole(&[Step::Number], 1)),
            kind::HASH_REFERRING if self.has_version(15) => (Stage::Id, Walk::whole(&[Step::Number], 1)),
            kind::HASH_REFERRING_LISTPACK if self.has_version(15) => {
                (Stage::Referring(from), Walk::whole(&[Step::Text], 1))
            }
            kind => {
                let grammar = extent::grammar_in(self.version, kind);
                let grammar = grammar.ok_or_else(|| Flaw::Kind { key: self.name(), kind })?;
                (Stage::Value, Walk::new(grammar, REDIS_WHOLE_MAX_BYTES, REDIS_PART_BYTES))
            }
        };
        Ok(Entry::new(kind, stage, walk, from))
    }

    /// Makes a plain hash of one that refers to a template, since a payload cannot do that.
    fn referring_hash(&mut self, kind: u8, at: Range<usize>) -> Result<Parsed, Flaw> {
        let fields =
            self.templates.read(kind, &mut self.source(at.clone())).map_err(|refused| match refused {
                Refused::TooLong => Flaw::ValueTooLong { key: self.name(), max: self.value_max_bytes },
                _ => Flaw::Content,
            })?;
        let mut head = dump::encode(&Value::Hash(fields));
        let found = &mut self.found;
        found.footer = head.split_off(head.len() - dump::FOOTER_BYTES);
        found.kind = [head.remove(0)];
        found.value = Part { head, ..Part::default() };
        (found.expire_ms, found.share) = (self.expire_ms.take(), ValuePart::Whole);
        self.consumed = at.end;
        Ok(Parsed::Event(Event::Key))
    }

    /// When the key of the last `Skipped` event expires.
    pub fn skipped_expire_ms(&self) -> Option<u64> {
        self.found.expire_ms
    }

    fn module_value(&mut self, kind: u8, id: u64, end: usize) -> Result<Parsed, Flaw> {
        let module = foreign::module_name(id);
        match kind {
            kind::MODULE => Err(Flaw::ModuleValue { key: self.name(), module }),
            _ => self.unsupported_key(Type::Module(module), Skip::module(), end),
        }
    }

    /// `end`: where in the buffer `skip` begins.
    fn unsupported_key(&mut self, kind: Type, skip: Skip, end: usize) -> Result<Parsed, Flaw> {
        (self.consumed, self.found.expire_ms) = (end, self.expire_ms.take());
        self.unsupported(Unsupported::Key { db: self.db, key: self.found.name.clone(), kind }, skip)
    }

    fn unsupported(&mut self, what: Unsupported, skip: Skip) -> Result<Parsed, Flaw> {
        if !self.skips {
            return Err(Flaw::Unsupported(what));
        }
        self.skipped += 1;
        self.skip = Some(skip);
        Ok(Parsed::Event(Event::Skipped(what)))
    }

    fn pass(&mut self, mut skip: Skip) -> Result<Parsed, Flaw> {
        self.consumed = skip.pass(&self.buffer).map_err(|_| Flaw::Content)?;
        if !skip.is_done() {
            self.skip = Some(skip);
            return Ok(Parsed::More);
        }
        let module = self.auxiliary.take().filter(|_| skip.has_passed_content());
        self.skipped += u64::from(module.is_some());
        Ok(module
            .map_or(Parsed::Nothing, |name| Parsed::Event(Event::Skipped(Unsupported::ModuleData(name)))))
    }

    fn hold(&mut self, HeldValue { mut skip, mut value }: HeldValue) -> Result<Parsed, Flaw> {
        value.end += skip.pass(&self.buffer[value.end..]).map_err(|_| Flaw::Content)?;
        let entry = Entry::new(kind::MODULE_2, Stage::Value, Walk::whole(&[Step::Number], 1), 0);
        self.check(&entry, value.len() as u64)?;
        if !skip.is_done() {
            self.held = Some(HeldValue { skip, value });
            return Ok(Parsed::More);
        }
        let told = self.key_found(&entry, Part { body: value, ..Part::default() }, ValuePart::Whole);
        self.expire_ms = None;
        Ok(told)
    }

    /// Begins the metadata that one module has attached to the next key.
    fn class(&mut self) -> Result<Parsed, Flaw> {
        let Some(&class) = self.buffer.first_chunk() else { return Ok(Parsed::More) };
        self.consumed = class.len();
        self.classes_left -= 1;
        match foreign::required_class(class) {
            Some(name) => self.unsupported(Unsupported::ModuleData(name), Skip::module()),
            None => {
                self.skip = Some(Skip::module());
                Ok(Parsed::Nothing)
            }
        }
    }

    /// The value of an entry, or a part of it.
    fn key_found(&mut self, entry: &Entry, mut value: Part, share: ValuePart) -> Parsed {
        value.body = entry.from + value.body.start..entry.from + value.body.end;
        let (kind, body) = ([entry.code], &self.buffer[value.body.clone()]);
        self.consumed = value.body.end;
        self.found.footer = dump::footer(&[&kind, &value.head, body, value.tail], self.version).to_vec();
        (self.found.kind, self.found.value) = (kind, value);
        (self.found.expire_ms, self.found.share) = (self.expire_ms, share);
        Parsed::Event(Event::Key)
    }

    /// Processes an entry that is not a key.
    fn understand(&mut self, code: u8, at: Range<usize>) -> Result<Parsed, Flaw> {
        let mut source = self.source(at.clone());
        match code {
            code::AUX => {
                let mut text = || source.text().map(|text| String::from_utf8_lossy(&text).into_owned());
                let (Ok(name), Ok(value)) = (text(), text()) else { return Err(Flaw::Content) };
                return Ok(Parsed::Event(Event::Aux { name, value }));
            }
            code::FUNCTION => {
                self.function = self.text(at)?;
                return Ok(Parsed::Event(Event::Function));
            }
            code::SELECT_DB => {
                let db = source.length().map_err(|_| Flaw::Content)?;
                self.db = u32::try_from(db).map_err(|_| Flaw::Db(db))?;
            }
            code::EXPIRE_S | code::EXPIRE_MS => self.expire_ms = Some(expiry(&self.buffer[at])),
            code::MODULE_AUX => {
                let module = source.length().map_err(|_| Flaw::Content)?;
                (self.auxiliary, self.skip) = (Some(foreign::module_name(module)), Some(Skip::module()));
            }
            code::KEY_METADATA => self.classes_left = source.length().map_err(|_| Flaw::Content)?,
            code::TEMPLATE => {
                let max = self.value_max_bytes;
                match self.templates.add(&mut Source::new(&self.buffer[at], max), max) {
                    Ok(()) => {}
                    Err(Refused::TooLong) => return Err(Flaw::TooLong(max)),
                    Err(_) => return Err(Flaw::Content),
                }
            }
            code::END => {
                let mut digest = self.digest.clone();
                digest.update(&[code]);
                let given: [u8; 8] = self.buffer[at].try_into().expect("the layout has eight bytes");
                // Redis writes zero if checksums are disabled.
                if given != [0; 8] && u64::from_le_bytes(given) != digest.finalize() {
                    return Err(Flaw::Checksum);
                }
                self.ended = true;
                return Ok(Parsed::Event(Event::End));
            }
            // Hints about table sizes, and when or how often a key was used.
            _ => {}
        }
        Ok(Parsed::Nothing)
    }

    fn source(&self, at: Range<usize>) -> Source<'_> {
        Source::new(&self.buffer[at], self.value_max_bytes)
    }

    fn text(&self, at: Range<usize>) -> Result<Vec<u8>, Flaw> {
        match self.source(at).text() {
            Ok(text) => Ok(text.into_owned()),
            Err(Refused::TooLong) => Err(Flaw::TooLong(self.value_max_bytes)),
            Err(_) => Err(Flaw::Content),
        }
    }
}

enum Parsed {
    Event(Event),
    Nothing,
    More,
}

/// Whether a file with this beginning is an RDB file.
pub fn is_rdb(beginning: &[u8]) -> bool {
    MAGICS.iter().any(|magic| beginning.starts_with(magic))
}

/// An RDB file with one key. `payload`: what DUMP has answered; `expire_ms`: as in `Key`. So large values are divided in the
/// same way, wherever they come from. None if the payload is none.
pub fn file_of(name: &[u8], payload: &[u8], expire_ms: Option<u64>) -> Option<Vec<u8>> {
    let (content, footer) = payload.split_at_checked(payload.len().checked_sub(dump::FOOTER_BYTES)?)?;
    let version = u16::from_le_bytes([footer[0], footer[1]]).max(VERSION_MIN);
    let (behind, _) = foreign::behind_metadata(content, version).ok()?;
    let (metadata, (kind, value)) = (&content[..content.len() - behind.len()], behind.split_first()?);
    if matches!(*kind, kind::HASH_TEMPLATE | kind::HASH_TEMPLATE_LISTPACK) {
        // Only payloads have these types.
        return file_of(name, &dump::encode(&dump::decode(payload, u64::MAX).ok()?), expire_ms);
    }
    let mut file = Vec::with_capacity(payload.len() + name.len() + 64);
    file.extend_from_slice(dump::header(version).as_bytes());
    if let Some(expire_ms) = expire_ms {
        file.push(code::EXPIRE_MS);
        file.extend_from_slice(&expire_ms.to_le_bytes());
    }
    file.extend_from_slice(metadata);
    file.push(*kind);
    dump::put_text(&mut file, name);
    file.extend_from_slice(value);
    file.push(code::END);
    file.extend_from_slice(&[0; 8]);
    Some(file)
}

/// The format of an entry behind its first byte. None if it is a key.
fn layout(code: u8, version: u16) -> Result<Option<&'static [Step]>, Flaw> {
    Ok(Some(match code {
        code::AUX => &[Step::Text, Step::Text],
        code::SELECT_DB | code::IDLE | code::MODULE_AUX => &[Step::Number],
        code::RESIZE_DB => &[Step::Number, Step::Number],
        code::SLOT_INFO => &[Step::Number, Step::Number, Step::Number],
        code::EXPIRE_MS | code::END => &[Step::Bytes(8)],
        code::EXPIRE_S => &[Step::Bytes(4)],
        code::FREQ => &[Step::Bytes(1)],
        // Redis 7.0-rc wrote functions in a different format.
        code::FUNCTION_RC => return Err(Flaw::Code(code)),
        code::FUNCTION => &[Step::Text],
        code::SLOT_IMPORT if version == VERSION_VALKEY => return Err(Flaw::SlotImport),
        code::KEY_METADATA if version >= 13 => &[Step::Number],
        code::TEMPLATE if (15..VERSION_VALKEY).contains(&version) => {
            &[Step::Number, Step::Times(&[Step::Text])]
        }
        0..code::SLOT_INFO => return Ok(None),
    }))
}

/// Milliseconds since the epoch. Earlier times become 1, since 0 means no expiry to RESTORE.
fn expiry(bytes: &[u8]) -> u64 {
    let ms = match bytes.try_into() {
        Ok(seconds) => i64::from(i32::from_le_bytes(seconds)) * 1000,
        Err(_) => i64::from_le_bytes(bytes.try_into().expect("the layout has four or eight bytes")),
    };
    ms.max(1).cast_unsigned()
}
