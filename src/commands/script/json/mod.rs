//! The library `cjson`: JSON as lua-cjson 2.1 reads and writes it, with its options and errors.

mod decode;
mod encode;

use super::args::Args;
use super::state::RunState;
use mlua::{Lua, MultiValue, Result, Table, Value};
use std::cell::Cell;
use std::rc::Rc;

/// Deepest nesting, whatever a script sets: reading and writing call themselves.
const DEPTH_MAX: i32 = 1_000;

/// What to do with infinity and NaN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Invalid {
    Refuse,
    Allow,
    Null,
}

#[derive(Clone, Copy, Debug)]
struct Config {
    /// Write an array with too many holes as an object, instead of refusing it.
    sparse_convert: bool,
    /// An array has too many holes if it is longer than this multiple of its items, and longer than `sparse_safe`.
    sparse_ratio: i32,
    sparse_safe: i32,
    encode_depth: i32,
    decode_depth: i32,
    precision: i32,
    keep_buffer: bool,
    encode_invalid: Invalid,
    decode_invalid: Invalid,
    /// Arrays are read with a metatable by which they are written as arrays again, also if they are empty.
    marks_arrays: bool,
}

/// The field of that metatable.
const ARRAY_MARK: &str = "__is_cjson_array";

const DEFAULT: Config = Config {
    sparse_convert: false,
    sparse_ratio: 2,
    sparse_safe: 10,
    encode_depth: DEPTH_MAX,
    decode_depth: DEPTH_MAX,
    precision: 14,
    keep_buffer: true,
    encode_invalid: Invalid::Refuse,
    decode_invalid: Invalid::Allow,
    marks_arrays: false,
};

/// The options that scripts have set. They hold until the end of the run.
#[derive(Clone)]
pub struct Options(Rc<Cell<Config>>);

impl Options {
    pub fn new() -> Options {
        Options(Rc::new(Cell::new(DEFAULT)))
    }

    pub fn reset(&self) {
        self.0.set(DEFAULT);
    }
}

/// Its changes count only if it succeeds.
type Setter = fn(&mut Config, &Args<'_>) -> Result<MultiValue>;

const SETTERS: [(&str, Setter); 8] = [
    ("encode_sparse_array", sparse_array),
    ("encode_max_depth", |config, args| set_integer(args, &mut config.encode_depth, i32::MAX)),
    ("decode_max_depth", |config, args| set_integer(args, &mut config.decode_depth, i32::MAX)),
    ("encode_number_precision", |config, args| set_integer(args, &mut config.precision, 14)),
    // Has no effect here.
    ("encode_keep_buffer", |config, args| set_boolean(args, &mut config.keep_buffer)),
    ("encode_invalid_numbers", |config, args| set_invalid(args, &mut config.encode_invalid, true)),
    ("decode_invalid_numbers", |config, args| set_invalid(args, &mut config.decode_invalid, false)),
    ("decode_array_with_array_mt", |config, args| set_boolean(args, &mut config.marks_arrays)),
];

pub fn library(lua: &Lua, state: &Rc<RunState>, options: &Options) -> Result<Table> {
    let library = lua.create_table()?;
    let (own, run) = (options.clone(), state.clone());
    let encode = move |lua: &Lua, args: MultiValue| {
        let args = Args::new(lua, &args);
        encode::encode(lua, &run, own.0.get(), only(&args)?)
    };
    library.raw_set("encode", lua.create_function(encode)?)?;
    let (own, run) = (options.clone(), state.clone());
    let decode = move |lua: &Lua, args: MultiValue| {
        let args = Args::new(lua, &args);
        only(&args)?;
        decode::decode(lua, &run, own.0.get(), &args.string(1)?.as_bytes())
    };
    library.raw_set("decode", lua.create_function(decode)?)?;
    for (name, set) in SETTERS {
        let own = options.clone();
        let set = move |lua: &Lua, args: MultiValue| {
            let mut config = own.0.get();
            set(&mut config, &Args::new(lua, &args)).inspect(|_| own.0.set(config))
        };
        library.raw_set(name, lua.create_function(set)?)?;
    }
    let run = state.clone();
    let new = move |lua: &Lua, _: MultiValue| self::library(lua, &run, &Options::new());
    library.raw_set("new", lua.create_function(new)?)?;
    library.raw_set("null", Value::NULL)?;
    library.raw_set("_NAME", "cjson")?;
    library.raw_set("_VERSION", "2.1.0")?;
    Ok(library)
}

fn only<'a>(args: &Args<'a>) -> Result<&'a Value> {
    args.get(1).filter(|_| args.count() == 1).ok_or_else(|| args.wrong(1, "expected 1 argument"))
}

fn set_integer(args: &Args<'_>, option: &mut i32, max: i32) -> Result<MultiValue> {
    *option = integer(args, 1, *option, (1, max), 1)?;
    Ok(MultiValue::from_vec(vec![Value::Number(f64::from(*option))]))
}

fn set_boolean(args: &Args<'_>, option: &mut bool) -> Result<MultiValue> {
    *option = choice(args, 1, invalid(*option), false, 1)? != Invalid::Refuse;
    Ok(MultiValue::from_vec(vec![Value::Boolean(*option)]))
}

fn set_invalid(args: &Args<'_>, option: &mut Invalid, may_be_null: bool) -> Result<MultiValue> {
    *option = choice(args, 1, *option, may_be_null, 1)?;
    Ok(MultiValue::from_vec(vec![match *option {
        Invalid::Null => Value::String(args.lua.create_string("null")?),
        choice => Value::Boolean(choice == Invalid::Allow),
    }]))
}

fn sparse_array(config: &mut Config, args: &Args<'_>) -> Result<MultiValue> {
    config.sparse_convert = choice(args, 1, invalid(config.sparse_convert), false, 3)? != Invalid::Refuse;
    config.sparse_ratio = integer(args, 2, config.sparse_ratio, (0, i32::MAX), 3)?;
    config.sparse_safe = integer(args, 3, config.sparse_safe, (0, i32::MAX), 3)?;
    let numbers = [config.sparse_ratio, config.sparse_safe].map(|number| Value::Number(f64::from(number)));
    Ok([Value::Boolean(config.sparse_convert)].into_iter().chain(numbers).collect())
}

fn at_most(args: &Args<'_>, most: usize) -> Result<()> {
    if args.count() > most { Err(args.wrong(most + 1, "found too many arguments")) } else { Ok(()) }
}

/// Argument `number`, or `now` if it is missing.
fn integer(args: &Args<'_>, number: usize, now: i32, (min, max): (i32, i32), most: usize) -> Result<i32> {
    at_most(args, most)?;
    if args.given(number).is_none() {
        return Ok(now);
    }
    let given = i32::try_from(args.integer(number)?).ok().filter(|given| (min..=max).contains(given));
    // It names the first argument whichever it is.
    given.ok_or_else(|| args.wrong(1, &format!("expected integer between {min} and {max}")))
}

/// A boolean as a choice without `null`.
fn invalid(truth: bool) -> Invalid {
    if truth { Invalid::Allow } else { Invalid::Refuse }
}

/// Argument `number`: a boolean, or one of the words for it.
fn choice(args: &Args<'_>, number: usize, now: Invalid, may_be_null: bool, most: usize) -> Result<Invalid> {
    at_most(args, most)?;
    match args.given(number) {
        None => return Ok(now),
        Some(Value::Boolean(truth)) => return Ok(invalid(*truth)),
        Some(_) => {}
    }
    let word = args.string(number)?;
    match &word.as_bytes()[..] {
        b"off" => Ok(Invalid::Refuse),
        b"on" => Ok(Invalid::Allow),
        b"null" if may_be_null => Ok(Invalid::Null),
        word => Err(args.wrong(number, &format!("invalid option '{}'", String::from_utf8_lossy(word)))),
    }
}
