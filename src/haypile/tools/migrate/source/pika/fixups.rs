//! Binlog fix-ups: corrects commands that a Pika logs in a form with another effect than they had.

use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::resp::number::parse_i64;

/// Timestamps from here on are in milliseconds: seconds will not reach it for millennia, and milliseconds passed it in
/// 1973.
const FIRST_MS: i64 = 100_000_000_000;

/// The command with the effect that the logged one had at the Pika in the second `written_s`. None if the logged one is
/// right.
pub fn fix_up(args: &Args<'_>, written_s: u32) -> Option<Vec<u8>> {
    let ends = |name: &str, len: usize| {
        let is_it = args.len() == len && args.is(0, name);
        if is_it { parse_i64(args.get(2)) } else { None }
    };
    let words = match (ends("pksetexat", 4), ends("expireat", 3)) {
        // Since 3.5.5, Pika logs INCR, APPEND and similar commands like this. They keep the key's expiry time.
        (Some(0), _) => vec![&b"SET"[..], args.get(1), args.get(3), b"KEEPTTL"],
        // Pika 4 logs PSETEX like this.
        (Some(FIRST_MS..), _) => vec![b"SET", args.get(1), args.get(3), b"PXAT", args.get(2)],
        // Pika logs EXPIRE with 0 or less like this. That deletes the key at once, not at the end of the second.
        (_, Some(ends_s)) if ends_s <= i64::from(written_s) => vec![b"DEL", args.get(1)],
        _ => return None,
    };
    let mut command = Vec::new();
    encode::command(words.into_iter(), &mut command);
    Some(command)
}
