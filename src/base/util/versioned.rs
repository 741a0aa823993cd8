//! Reads TOML files that name the version of their format.

use serde::Deserialize;
use serde::de::DeserializeOwned;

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
