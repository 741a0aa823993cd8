//! Finds and replaces the timeout among the arguments of a blocking command, so that the command can continue
//! to wait at another node. These are pure functions.

use super::options::timeout_ms;
use super::stream::read::ReadOptions;
use super::{Group, KeyCommand, flag};
use bytes::Bytes;
use haypile_base::resp::args::Args;

/// The place of a call's timeout, and how long that is, milliseconds. None: it does not wait, does so for ever, or is
/// refused.
pub fn find(command: &KeyCommand, args: &Args<'_>) -> Option<(usize, u64)> {
    if !command.spec.has(flag::BLOCKING) {
        return None;
    }
    let (at, ms) = if command.spec.group == Group::Stream {
        ReadOptions::parse(args).ok()?.block?
    } else {
        let at = if matches!(command.spec.name, "blmpop" | "bzmpop") { 1 } else { args.len() - 1 };
        (at, timeout_ms(args.get(at)).ok()?)
    };
    (ms > 0).then_some((at, ms))
}

/// What takes the place of a call's timeout if it is to wait for so long, and at least a moment: 0 would be for ever.
pub fn replaced(command: &KeyCommand, args: &Args<'_>, ms: u64) -> Option<(usize, Bytes)> {
    let ((at, _), ms) = (find(command, args)?, ms.max(1));
    let text = match command.spec.group {
        Group::Stream => ms.to_string(),
        _ => format!("{}.{:03}", ms / 1000, ms % 1000),
    };
    Some((at, text.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::find as named;
    use haypile_base::resp::testing::Words;

    #[test]
    fn each_blocking_command_has_its_timeout_somewhere() {
        for (call, at, ms) in [
            ("BLPOP a b 1.5", 3, 1_500),
            ("BRPOPLPUSH a b 2", 3, 2_000),
            ("BLMOVE a b LEFT RIGHT 3", 5, 3_000),
            ("BZPOPMIN a 4", 2, 4_000),
            ("BLMPOP 0.25 1 a LEFT", 1, 250),
            ("BZMPOP 5 1 a MIN", 1, 5_000),
            ("XREAD COUNT 1 BLOCK 30 STREAMS block 0", 4, 30),
            ("XREADGROUP GROUP block block BLOCK 40 STREAMS a >", 5, 40),
        ] {
            let words = Words::new(call);
            let (args, command) = (words.args(), named(&words));
            assert_eq!(find(command, &args), Some((at, ms)), "{call}");
            let (place, left) = replaced(command, &args, 1_234).expect("it has one");
            let mut shorter: Vec<&str> = call.split(' ').collect();
            let left = String::from_utf8(left.to_vec()).expect("a number");
            shorter[place] = &left;
            let words = Words::new(&shorter.join(" "));
            let (of, ms) = find(command, &words.args()).expect("it still has one");
            assert!(of == at && (1_234..=1_235).contains(&ms), "{shorter:?}: {ms}");
        }
    }

    #[test]
    fn what_does_not_time_out_is_left_alone() {
        for call in ["BLPOP a 0", "BLPOP a x", "XREAD BLOCK 0 STREAMS a 0", "XREAD STREAMS a 0", "LPOP a 3"] {
            let words = Words::new(call);
            assert_eq!(replaced(named(&words), &words.args(), 9), None, "{call}");
        }
        let words = Words::new("BLPOP a 3");
        let none_left = replaced(named(&words), &words.args(), 0);
        assert_eq!(none_left, Some((2, Bytes::from_static(b"0.001"))), "0 would be for ever");
    }
}
