//! What a Pika's binlog says otherwise than the Pika has done it.

use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::resp::number::parse_i64;

/// No second since 1970 has such a number yet, but every millisecond since 1973.
const FIRST_MS: i64 = 100_000_000_000;

/// The command that does what the Pika has done in this second, if this one does not.
pub fn fix_up(args: &Args<'_>, written_s: u32) -> Option<Vec<u8>> {
    let ends = |name: &str, len: usize| {
        let is_it = args.len() == len && args.is(0, name);
        if is_it { parse_i64(args.get(2)) } else { None }
    };
    let words = match (ends("pksetexat", 4), ends("expireat", 3)) {
        // So it logs INCR, APPEND and their like since 3.5.5, which leave the key's expiry time as it is.
        (Some(0), _) => vec![&b"SET"[..], args.get(1), args.get(3), b"KEEPTTL"],
        // So Pika 4 logs PSETEX.
        (Some(FIRST_MS..), _) => vec![b"SET", args.get(1), args.get(3), b"PXAT", args.get(2)],
        // So it logs EXPIRE with 0 or less, which deletes the key at once. As a time it would be the end of the second.
        (_, Some(ends_s)) if ends_s <= i64::from(written_s) => vec![b"DEL", args.get(1)],
        _ => return None,
    };
    let mut command = Vec::new();
    encode::command(words.into_iter(), &mut command);
    Some(command)
}
