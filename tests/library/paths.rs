//! Programs that use the library keep compiling: every path that it has had is named here.

#![allow(deprecated, unused_imports, reason = "it only names things")]

macro_rules! variants {
    ($owner:ident: $($name:ident)*) => {
        use $owner::{$($name as _),*};
    };
}

macro_rules! fields {
    ($owner:ident: $($name:ident)*) => {
        let _ = |value: &$owner| {
            $(let _ = &value.$name;)*
        };
    };
}

macro_rules! methods {
    ($owner:ident: $($name:ident)*) => {
        let _ = || {
            $(let _ = $owner::$name;)*
        };
    };
}

include!("../fixtures/releases/library-paths.rs");

#[test]
fn an_old_path_names_the_same_item_as_the_new_one() {
    let old: haypile::store::Incarnation = haypile_storage::store::Generation(7);
    assert_eq!(old, haypile::store::Incarnation(7));
    assert_eq!(haypile::binlog::TERM_CHANCE_BITS, haypile_base::term::TERM_CHANCE_BITS);
}
