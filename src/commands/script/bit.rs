//! The library `bit`: operations on 32-bit integers, as Lua BitOp defines them (bitop.luajit.org/semantics.html).

use super::args::Args;
use mlua::{Lua, MultiValue, Result, Table};

type Unary = (&'static str, fn(i32) -> i32);
type Folding = (&'static str, fn(i32, i32) -> i32);
type Shifting = (&'static str, fn(i32, u32) -> i32);

const UNARY: [Unary; 3] = [("tobit", |bits| bits), ("bnot", |bits| !bits), ("bswap", i32::swap_bytes)];
const FOLDING: [Folding; 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
const SHIFTING: [Shifting; 5] = [
    ("lshift", |bits, by| bits << by),
    ("rshift", |bits, by| (bits as u32 >> by) as i32),
    ("arshift", |bits, by| bits >> by),
    ("rol", i32::rotate_left),
    ("ror", i32::rotate_right),
];

pub fn library(lua: &Lua) -> Result<Table> {
    let bit = lua.create_table()?;
    for (name, operation) in UNARY {
        let run = move |lua: &Lua, args: MultiValue| Ok(operation(bits(&Args::new(lua, &args), 1)?));
        bit.raw_set(name, lua.create_function(run)?)?;
    }
    for (name, operation) in FOLDING {
        let run = move |lua: &Lua, args: MultiValue| {
            let args = Args::new(lua, &args);
            (2..=args.count())
                .try_fold(bits(&args, 1)?, |all, number| Ok(operation(all, bits(&args, number)?)))
        };
        bit.raw_set(name, lua.create_function(run)?)?;
    }
    for (name, operation) in SHIFTING {
        let run = move |lua: &Lua, args: MultiValue| {
            let args = Args::new(lua, &args);
            // Only the lower five bits count.
            Ok(operation(bits(&args, 1)?, bits(&args, 2)? as u32 & 31))
        };
        bit.raw_set(name, lua.create_function(run)?)?;
    }
    bit.raw_set("tohex", lua.create_function(|lua, args: MultiValue| to_hex(&Args::new(lua, &args)))?)?;
    Ok(bit)
}

/// Rounds a number to an integer, and takes its lower 32 bits. Beyond 2^51 the result is as arbitrary as in BitOp.
fn bits(args: &Args<'_>, number: usize) -> Result<i32> {
    // After this addition the integer stands in the lowest bits of the double.
    const SHIFTED: f64 = 6_755_399_441_055_744.0;
    Ok((args.number(number)? + SHIFTED).to_bits() as i32)
}

/// The last digits of a number; a negative count means upper case.
fn to_hex(args: &Args<'_>) -> Result<String> {
    const DIGITS: u32 = 8;
    let number = bits(args, 1)?;
    let wanted = if args.given(2).is_some() { bits(args, 2)? } else { DIGITS as i32 };
    let digits = if wanted < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    let count = wanted.unsigned_abs().min(DIGITS);
    Ok(digits[(DIGITS - count) as usize..].to_owned())
}
