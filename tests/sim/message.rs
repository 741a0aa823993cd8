//! What the lines of a log have in common that tell of the same state. The simulator and the search must agree on that.

/// The first plain words after the level and the thread. `None` for anything but a line of haypile's log, such as a panic.
pub fn of(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    words.nth(1).filter(|level| ["INFO", "WARN", "ERROR"].contains(level) && !line.contains("panicked"))?;
    let is_plain =
        |word: &&str| word.bytes().all(|byte| byte.is_ascii_alphabetic() || b"-:,".contains(&byte));
    Some(words.skip(1).filter(is_plain).take(6).collect::<Vec<_>>().join(" ")).filter(|text| !text.is_empty())
}
