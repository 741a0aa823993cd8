//! MEMORY USAGE: the size of a key.

use super::{Group, KeyCommand, Keys, Spec, flag};
use crate::types::any;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;

/// The specification of the subcommand. The other subcommands of MEMORY are about the server
/// (`src/frontend/admin/memory.rs`).
pub const USAGE: Spec = Spec {
    name: "usage",
    arity: -3,
    flags: flag::READONLY,
    keys: Keys::Span { first: 2, last: 2, step: 1 },
    group: Group::Server,
    since: "4.0.0",
    complexity: "O(N) in the elements looked at",
    summary: "Bytes that a key takes",
    subcommands: &[],
};

pub const COMMANDS: &[KeyCommand] =
    &[KeyCommand { spec: Spec { name: "memory|usage", ..USAGE }, run: usage }];

/// Memory of a key beside its name and value: its entry in the hot cache, and about as much in RocksDB's.
const KEY_OVERHEAD_BYTES: usize = 160;
/// Number of elements to read from a collection by default; 0 would mean all.
const SAMPLES: u64 = 5;

fn usage(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let samples = match args.len() {
        3 => SAMPLES,
        5 if args.is(3, "samples") => {
            let samples = number::parse_i64(args.get(4)).ok_or(ClientError::NOT_INTEGER)?;
            if samples < 0 {
                return Err(ClientError::SYNTAX.into());
            }
            samples.unsigned_abs()
        }
        _ => return Err(ClientError::SYNTAX.into()),
    };
    let key = tx.key(args.get(2));
    tx.note_misses(false);
    let Some(row) = tx.row(key)? else { return Ok(Reply::Nil) };
    let value_bytes = any::size_bytes(tx, key, &row, samples)?;
    Ok(Reply::count((KEY_OVERHEAD_BYTES + args.get(2).len()) as u64 + value_bytes))
}

#[cfg(test)]
mod tests {
    use crate::command::tests::Server;
    use haypile_base::error::Stop;
    use haypile_base::resp::reply::Reply;
    use haypile_base::resp::testing::Words;

    fn usage(server: &mut Server, words: &[&str]) -> Result<Reply, Stop> {
        let words = Words::of(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        server.memory.run(server.scope, |tx| super::usage(tx, &words.args())).0
    }

    #[test]
    fn a_key_takes_its_name_its_value_and_some_more() {
        let mut server = Server::default();
        server.ok("SET key 0123456789");
        let mut usage = |words: &[&str]| usage(&mut server, words);
        assert_eq!(usage(&["MEMORY", "USAGE", "key"]).unwrap(), Reply::Int(173));
        assert_eq!(usage(&["MEMORY", "USAGE", "key", "SAMPLES", "5"]).unwrap(), Reply::Int(173));
        assert_eq!(usage(&["MEMORY", "USAGE", "none"]).unwrap(), Reply::Nil);
        assert!(usage(&["MEMORY", "USAGE", "key", "SAMPLES"]).is_err());
    }

    #[test]
    fn what_is_taken_of_samples_is_about_what_all_of_it_takes() {
        let mut server = Server::default();
        for n in 0..1000 {
            server.int(&format!("RPUSH list item{n:04}"), n + 1);
            server.int(&format!("HSET hash field{n:04} value"), 1);
        }
        for key in ["list", "hash"] {
            let mut usage =
                |samples: &str| match usage(&mut server, &["MEMORY", "USAGE", key, "SAMPLES", samples]) {
                    Ok(Reply::Int(bytes)) => bytes,
                    other => panic!("{other:?}"),
                };
            let (few, all) = (usage("5"), usage("0"));
            assert!(all > 8_000 && (few - all).abs() < all / 10, "{key}: {few} of {all}");
        }
    }
}
