//! Adds the sources' libraries to those of the cluster. One that cannot be copied is a warning and does not keep the keys
//! from moving, since the operator can load it by hand.

use crate::tools::migrate::libraries::Libraries;
use crate::tools::migrate::source::redis::client::RedisSource;
use crate::tools::migrate::target::by_key::KeyRouter;
use haypile_base::limits::SHARED_VALUE_MAX_BYTES;
use std::collections::BTreeSet;

/// Warns of what `copy` would leave out.
pub fn examine(sources: &mut [RedisSource], router: &mut KeyRouter, replaces: bool) {
    if let Err(why) = payload(sources, router, replaces) {
        warn("the functions", &why);
    }
}

pub fn copy(sources: &mut [RedisSource], router: &mut KeyRouter, replaces: bool) {
    let copied = payload(sources, router, replaces).and_then(|payload| {
        payload.map(|payload| router.ask(0, &[b"FUNCTION", b"RESTORE", &payload, b"REPLACE"])).transpose()
    });
    if let Err(why) = copied {
        warn("the functions", &why);
    }
}

/// For FUNCTION RESTORE. None if there is nothing to copy.
fn payload(
    sources: &mut [RedisSource],
    router: &mut KeyRouter,
    replaces: bool,
) -> Result<Option<Vec<u8>>, String> {
    let mut all = of_sources(sources)?;
    if all == Libraries::default() {
        return Ok(None);
    }
    let mut held = Libraries::read(router.ask(0, &[b"FUNCTION", b"DUMP"]))?;
    for name in all.conflicts(&held) {
        if replaces {
            println!("--replace overwrites the cluster's library {name}");
            held.remove(&name);
        } else {
            warn(&format!("the library {name}"), "the cluster has other code for it");
            all.remove(&name);
        }
    }
    let payload = all.beyond(&held).next().map(|_| all.dump());
    held.add(all)?;
    match held.dump().len() {
        ..=SHARED_VALUE_MAX_BYTES => Ok(payload),
        size => Err(format!("they take {size} bytes, and a cluster shares at most {SHARED_VALUE_MAX_BYTES}")),
    }
}

/// The libraries on which the sources agree.
fn of_sources(sources: &mut [RedisSource]) -> Result<Libraries, String> {
    let (mut all, mut conflicts) = (Libraries::default(), BTreeSet::new());
    for source in sources {
        match Libraries::read(source.ask(&[b"FUNCTION", b"DUMP"]).map_err(|why| why.to_string())) {
            Ok(mut own) => {
                conflicts.extend(own.conflicts(&all));
                conflicts.iter().for_each(|name| own.remove(name));
                all.add(own)?;
            }
            Err(why) => warn(&format!("any functions of {}", source.server), &why),
        }
    }
    for name in conflicts {
        warn(&format!("the library {name}"), "the old servers have different code for it");
        all.remove(&name);
    }
    Ok(all)
}

fn warn(what: &str, why: &str) {
    eprintln!("haypile: warning: leaving out {what}: {why}. Use FUNCTION LOAD for what the clients need");
}
