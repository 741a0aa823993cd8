//! The files of the console. They are part of the program, and ask no other server for anything.

use super::Page;
use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, type and content.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("console/console.html")),
    ("/console.css", "text/css; charset=utf-8", include_str!("console/console.css")),
    ("/base.js", SCRIPT, include_str!("console/base.js")),
    ("/clients.js", SCRIPT, include_str!("console/clients.js")),
    ("/console.js", SCRIPT, include_str!("console/console.js")),
    ("/events.js", SCRIPT, include_str!("console/events.js")),
    ("/graph.js", SCRIPT, include_str!("console/graph.js")),
    ("/login.js", SCRIPT, include_str!("console/login.js")),
    ("/moves.js", SCRIPT, include_str!("console/moves.js")),
    ("/nodes.js", SCRIPT, include_str!("console/nodes.js")),
    ("/now.js", SCRIPT, include_str!("console/now.js")),
    ("/orders.js", SCRIPT, include_str!("console/orders.js")),
    ("/slots.js", SCRIPT, include_str!("console/slots.js")),
    ("/tables.js", SCRIPT, include_str!("console/tables.js")),
    ("/top.js", SCRIPT, include_str!("console/top.js")),
    ("/totals.js", SCRIPT, include_str!("console/totals.js")),
    ("/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
];

/// Scripts, styles and figures come from here alone, and no other page may show this one.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const HEADERS: &[(HeaderName, &str)] = &[
    (CONTENT_SECURITY_POLICY, POLICY),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    // After an upgrade the new page is to be shown.
    (CACHE_CONTROL, "no-cache"),
];

pub fn file(path: &str) -> Option<Page> {
    let (_, kind, content) = FILES.iter().find(|(of, ..)| *of == path)?;
    Some(with_headers(kind, Bytes::from_static(content.as_bytes())))
}

pub fn with_headers(kind: &'static str, content: Bytes) -> Page {
    let mut page = Response::new(Full::new(content));
    page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    for (name, value) in HEADERS {
        page.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    page
}
