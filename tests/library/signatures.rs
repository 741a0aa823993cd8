//! Programs that use the library keep compiling: every item of every release is used here with the signature that it had.
//!
//! `.ci/library` has written the files. Each has only the lines that no earlier one has.

#![allow(warnings, clippy::all, clippy::restriction, reason = "it only names things")]

include!("../fixtures/releases/0d67bc8/library.rs");
include!("../fixtures/releases/01355c2d/library.rs");
include!("../fixtures/releases/a334729d/library.rs");
include!("../fixtures/releases/aa56dab6/library.rs");
include!("../fixtures/releases/library-next.rs");

#[test]
fn a_json_path_is_displayed_and_outlives_its_text() {
    use haypile::types::json::path::Path;
    for (given, shown) in [(".", "$"), (".a", "$.a"), ("a[0]", "$.a[0]"), ("$..a", "$..a")] {
        let path: Path<'static> = Path::parse(&given.as_bytes().to_vec()).unwrap();
        assert_eq!(path.to_string(), shown);
    }
    let path = Path::parse(b"$.a.b").unwrap();
    assert!(path.is_static() && !path.is_root() && !path.is_legacy);
    assert_eq!(path.last_name(), Some(&b"\"b\""[..]));
}

#[test]
fn json_values_are_compared_as_before() {
    use haypile::types::json::text::are_equal;
    assert!(are_equal(br#"{"a":1,"b":[2]}"#, br#"{"b":[2],"a":1}"#));
    assert!(!are_equal(b"1", b"1.0") && !are_equal(b"[1,2]", b"[2,1]"));
}
