//! Reads TOML files that name the version of their format.

use crate::util::files::{at_path, if_there};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::path::Path;

/// Reads a TOML text whose `format` field has this version; others are refused.
pub fn from_toml<T: DeserializeOwned>(text: &str, format: u32) -> Result<T, String> {
    #[derive(Deserialize)]
    struct Head {
        format: u32,
    }
    let head: Head = toml::from_str(text).map_err(|error| error.to_string())?;
    if head.format != format {
        return Err(format!("it has format {}; this program knows {format}", head.format));
    }
    toml::from_str(text).map_err(|error| error.to_string())
}

/// Like `from_toml`, for a file. None if it is missing. An error names the file.
#[doc(hidden)]
pub fn read_toml<T: DeserializeOwned>(file: &Path, format: u32) -> Result<Option<T>, String> {
    let text = if_there(std::fs::read_to_string(file)).map_err(at_path(file))?;
    text.map(|text| from_toml(&text, format).map_err(at_path(file))).transpose()
}
