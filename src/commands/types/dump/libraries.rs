//! Libraries of functions as FUNCTION DUMP writes them: their sources, one after the other.

use super::rest::Source;
use super::{Refused, content, footer, put_text};

/// What stands before each source. The number before it was for a format of Redis's release candidates.
const LIBRARY: u8 = 245;
/// The RDB version of Redis 7.0.
const VERSION: u16 = 10;

pub fn encode_libraries<'a>(sources: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut payload = Vec::new();
    for source in sources {
        payload.push(LIBRARY);
        put_text(&mut payload, source);
    }
    let footer = footer(&[&payload], VERSION);
    payload.extend_from_slice(&footer);
    payload
}

/// The sources in a payload; each is at most `max_bytes` long.
///
/// # Errors
/// The payload is damaged or too new, or has something else than libraries.
pub fn decode_libraries(payload: &[u8], max_bytes: u64) -> Result<Vec<Vec<u8>>, Refused> {
    let mut source = Source::new(content(payload)?.0, max_bytes);
    let mut sources = Vec::new();
    while !source.rest.0.is_empty() {
        if source.rest.byte()? != LIBRARY {
            return Err(Refused::Content);
        }
        sources.push(source.element()?);
    }
    Ok(sources)
}
