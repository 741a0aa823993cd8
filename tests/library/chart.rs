//! The Helm chart checks `config` against a list of the server's parameters.
//!
//! Looks for: a parameter that the list lacks, or has with other values. With UPDATE_EXPECT=1 the list is written.

use haypile_base::config::{Kind, PARAMS, Param};
use haypile_tests::repository;
use std::fs;

/// The bounds are quoted, because Helm would round them.
fn line(param: &Param) -> String {
    let kind = match param.kind {
        Kind::Integer { min, max } => format!("integer, min: \"{min}\", max: \"{max}\""),
        Kind::Bytes { min, max } => format!("bytes, min: \"{min}\", max: \"{max}\""),
        Kind::Choice(words) => format!("choice, words: {words:?}"),
        Kind::Switch => "switch".into(),
        Kind::Text if param.is_secret() => "secret".into(),
        Kind::Text => "text".into(),
        Kind::Lines => "lines".into(),
    };
    format!("{}: {{kind: {kind}}}\n", param.key)
}

#[test]
fn the_chart_knows_every_parameter() {
    let head = "# The values that each parameter in `config` takes. Made by tests/library/chart.rs.\n";
    let should = head.to_owned() + &PARAMS.iter().map(line).collect::<String>();
    let file = repository().join("tuning/helm/parameters.yaml");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(&file, &should).expect("the checkout is writable");
    }
    let is = fs::read_to_string(file).expect("it is in the repository");
    assert!(is == should, "write the list anew with UPDATE_EXPECT=1 make test IN=library ONLY=chart::");
}
