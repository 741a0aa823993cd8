//! Tests of the list of parameters.

use super::*;
use crate::config::inert::{ACCEPTED, FIXED};
use std::collections::HashSet;

#[test]
fn no_name_means_two_things() {
    let mut seen = HashSet::new();
    for param in PARAMS {
        assert!(seen.insert(param.key.to_owned()), "{}", param.key);
        assert!(!param.doc.is_empty());
    }
    let mut seen: HashSet<&str> = FIXED.iter().map(|(name, _)| *name).collect();
    assert_eq!(seen.len(), FIXED.len());
    assert!(ACCEPTED.iter().flat_map(|taken| taken.names).all(|name| seen.insert(name)));
    for name in PARAMS.iter().flat_map(|param| param.wire_names()) {
        assert!(seen.insert(name), "{name}");
    }
}

#[test]
fn every_field_takes_its_default_and_both_ends_of_its_range() {
    for param in PARAMS {
        let mut config = Config::default();
        let default = param.show(&config);
        param.assign(&mut config, &default).unwrap_or_else(|e| panic!("{}: {e}", param.key));
        assert_eq!(config, Config::default(), "{}", param.key);
        match param.kind {
            Kind::Integer { min, max } | Kind::Bytes { min, max } => {
                for end in [min, max] {
                    param.assign(&mut config, &end.to_string()).expect("an end of the range");
                    assert_eq!(param.show(&config), end.to_string(), "{}", param.key);
                }
                assert!(
                    param.assign(&mut config, &min.saturating_sub(1).to_string()).is_err() || min == i64::MIN
                );
            }
            Kind::Choice(words) => {
                for word in words {
                    param.assign(&mut config, &word.to_uppercase()).expect("a word of the list");
                    assert_eq!(param.show(&config), *word);
                }
                assert!(param.assign(&mut config, "nonsense").is_err());
            }
            Kind::Switch => {
                for (text, shown) in [("on", "yes"), ("no", "no"), ("TRUE", "yes"), ("off", "no")] {
                    param.assign(&mut config, text).expect("a switch's word");
                    assert_eq!(param.show(&config), shown);
                }
                assert!(param.assign(&mut config, "2").is_err());
            }
            Kind::Text | Kind::Lines => {}
        }
    }
}
