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

    fn change(&self, change: impl FnOnce(&mut Config)) {
        let mut config = self.0.get();
        change(&mut config);
        self.0.set(config);
    }
}

type Setter = fn(&Options, &Args<'_>) -> Result<MultiValue>;

const SETTERS: [(&str, Setter); 8] = [
    ("encode_sparse_array", sparse_array),
    ("encode_max_depth", |options, args| {
        let depth = integer(args, 1, options.0.get().encode_depth, (1, i32::MAX), 1)?;
        options.change(|config| config.encode_depth = depth);
        one(depth)
    }),
    ("decode_max_depth", |options, args| {
        let depth = integer(args, 1, options.0.get().decode_depth, (1, i32::MAX), 1)?;
        options.change(|config| config.decode_depth = depth);
        one(depth)
    }),
    ("encode_number_precision", |options, args| {
        let precision = integer(args, 1, options.0.get().precision, (1, 14), 1)?;
        options.change(|config| config.precision = precision);
        one(precision)
    }),
    // Has no effect here.
    ("encode_keep_buffer", |options, args| {
        let keep = choice(args, 1, invalid(options.0.get().keep_buffer), false, 1)? != Invalid::Refuse;
        options.change(|config| config.keep_buffer = keep);
        one_boolean(keep)
    }),
    ("encode_invalid_numbers", |options, args| {
        let choice = choice(args, 1, options.0.get().encode_invalid, true, 1)?;
        options.change(|config| config.encode_invalid = choice);
        match choice {
            Invalid::Null => Ok(MultiValue::from_vec(vec![Value::String(args.lua.create_string("null")?)])),
            choice => one_boolean(choice == Invalid::Allow),
        }
    }),
    ("decode_invalid_numbers", |options, args| {
        let choice = choice(args, 1, options.0.get().decode_invalid, false, 1)?;
        options.change(|config| config.decode_invalid = choice);
        one_boolean(choice == Invalid::Allow)
    }),
    ("decode_array_with_array_mt", |options, args| {
        let marks = choice(args, 1, invalid(options.0.get().marks_arrays), false, 1)? != Invalid::Refuse;
        options.change(|config| config.marks_arrays = marks);
        one_boolean(marks)
    }),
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
        let set = move |lua: &Lua, args: MultiValue| set(&own, &Args::new(lua, &args));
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

fn one(number: i32) -> Result<MultiValue> {
    Ok(MultiValue::from_vec(vec![Value::Number(f64::from(number))]))
}

fn one_boolean(truth: bool) -> Result<MultiValue> {
    Ok(MultiValue::from_vec(vec![Value::Boolean(truth)]))
}

fn sparse_array(options: &Options, args: &Args<'_>) -> Result<MultiValue> {
    let mut config = options.0.get();
    config.sparse_convert = choice(args, 1, invalid(config.sparse_convert), false, 3)? != Invalid::Refuse;
    config.sparse_ratio = integer(args, 2, config.sparse_ratio, (0, i32::MAX), 3)?;
    config.sparse_safe = integer(args, 3, config.sparse_safe, (0, i32::MAX), 3)?;
    options.0.set(config);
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
