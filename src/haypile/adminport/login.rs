//! Who may use the parts of the admin port that need a login: users who have all permissions and a password.
//!
//! Pages of other sites cannot send such requests: because of the header `X-Haypile`, a browser first sends a CORS
//! preflight request, which this port never grants.

use super::{Page, console};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use haypile_base::limits;
use haypile_commands::acl::User;
use haypile_commands::acl::users;
use hyper::StatusCode;
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONNECTION, HOST, HeaderMap, HeaderValue, ORIGIN, WWW_AUTHENTICATE,
};
use serde::Serialize;
use serde_json::json;
use std::cell::RefCell;
use std::time::Instant;

const NO_PASSWORD: &str = "this node takes no login here, since none of its users has a password and may do everything: \
                           ACL SETUSER admin on '>SECRET' allkeys allchannels +@all makes one";

/// Notes wrong passwords, to slow down guessing.
#[derive(Default)]
pub struct LoginThrottle {
    wrong: RefCell<Vec<Instant>>,
}

/// Why a request is refused.
pub struct Refused(pub StatusCode, pub String);

pub fn refused<T>(status: StatusCode, why: impl Into<String>) -> Result<T, Refused> {
    Err(Refused(status, why.into()))
}

/// Why nobody can log in. None: somebody can.
pub fn why_disabled() -> Option<&'static str> {
    let can = |user: &User| user.is_on && user.is_free && !user.no_password && !user.passwords.is_empty();
    (!users::now().iter().any(|user| can(user))).then_some(NO_PASSWORD)
}

/// The response to a request that needs a login, as JSON.
pub fn response(result: Result<impl Serialize, Refused>) -> Page {
    match result {
        Ok(content) => page(StatusCode::OK, &content),
        Err(Refused(status, why)) => {
            let mut page = page(status, &json!({"error": why}));
            // The rest of what was sent is not read.
            page.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            if status == StatusCode::UNAUTHORIZED {
                let how = HeaderValue::from_static("Basic realm=\"haypile\", charset=\"UTF-8\"");
                page.headers_mut().insert(WWW_AUTHENTICATE, how);
            }
            page
        }
    }
}

fn page(status: StatusCode, content: &impl Serialize) -> Page {
    let text = serde_json::to_vec(content).expect("plain fields are always JSON");
    let mut page = console::with_headers("application/json", Bytes::from(text));
    page.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    *page.status_mut() = status;
    page
}

/// Refuses a request that a page of another site may have sent.
pub fn check_origin(headers: &HeaderMap) -> Result<(), Refused> {
    if headers.get("x-haypile").is_none_or(|value| value != "1") {
        return refused(StatusCode::FORBIDDEN, "this needs the header `X-Haypile: 1`");
    }
    if !is_from_here(headers) {
        return refused(StatusCode::FORBIDDEN, "a page of another site has sent this");
    }
    Ok(())
}

/// Whether the request comes from no web page, or from a page of this very address.
fn is_from_here(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(ORIGIN) else { return true };
    let (origin, host) = (origin.to_str().ok(), headers.get(HOST).and_then(|host| host.to_str().ok()));
    let place = origin.and_then(|origin| Some(origin.split_once("://")?.1));
    place.zip(host).is_some_and(|(place, host)| place.eq_ignore_ascii_case(host))
}

/// The name and the password of HTTP Basic.
fn basic_credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, text) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let text = BASE64.decode(text.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = text.iter().position(|byte| *byte == b':')?;
    Some((text[..colon].to_vec(), text[colon + 1..].to_vec()))
}

impl LoginThrottle {
    /// The name of the user who sends a request.
    pub fn log_in(&self, headers: &HeaderMap) -> Result<String, Refused> {
        if let Some(why) = why_disabled() {
            return refused(StatusCode::FORBIDDEN, why);
        }
        let Some((name, password)) = basic_credentials(headers) else {
            return refused(StatusCode::UNAUTHORIZED, "this needs a user and a password (HTTP Basic)");
        };
        let mut wrong = self.wrong.borrow_mut();
        wrong.retain(|at| at.elapsed() < limits::ADMIN_WRONG_PASSWORDS_LAST);
        if wrong.len() >= limits::ADMIN_WRONG_PASSWORDS_MAX {
            let why = "too many wrong passwords: none is taken for a minute";
            return refused(StatusCode::TOO_MANY_REQUESTS, why);
        }
        let shown = String::from_utf8_lossy(&name).into_owned();
        match users::now().log_in(&name, &password) {
            Some(user) if user.is_free && !user.no_password => Ok(shown),
            Some(_) => refused(
                StatusCode::FORBIDDEN,
                format!("user {shown} has no password, or may not do everything"),
            ),
            None => {
                wrong.push(Instant::now());
                tracing::warn!(user = shown, "a wrong name or password came to the admin port");
                refused(StatusCode::UNAUTHORIZED, "wrong name or password")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderName;

    fn headers(all: &[(HeaderName, &str)]) -> HeaderMap {
        let pair = |(name, value): &(HeaderName, &str)| (name.clone(), HeaderValue::from_str(value).unwrap());
        all.iter().map(pair).collect()
    }

    #[test]
    fn only_pages_of_this_address_count_as_from_here() {
        let is_from_here = |all: &[_]| is_from_here(&headers(all));
        assert!(is_from_here(&[(HOST, "h:1")]));
        assert!(is_from_here(&[(HOST, "h:1"), (ORIGIN, "http://H:1")]));
        for origin in ["http://h:2", "http://h", "http://evil.example/h:1", "null", "h:1", ""] {
            assert!(!is_from_here(&[(HOST, "h:1"), (ORIGIN, origin)]), "{origin}");
        }
        assert!(!is_from_here(&[(ORIGIN, "http://h:1")]));
    }

    #[test]
    fn names_and_passwords_are_read_as_browsers_send_them() {
        let given = |text: &str| basic_credentials(&headers(&[(AUTHORIZATION, text)]));
        assert_eq!(given("Basic YW5uOmE6Yg=="), Some((b"ann".to_vec(), b"a:b".to_vec())));
        for wrong in ["", "Basic", "Basic !", "Bearer YW5uOmE6Yg==", "Basic YW5u"] {
            assert_eq!(given(wrong), None, "{wrong}");
        }
    }
}
