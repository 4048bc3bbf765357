//! A request to the console: its query parameters, and the check that another site has not forged it.

use std::fmt;

use hyper::header::{HOST, ORIGIN};
use hyper::{HeaderMap, Uri};
use percent_encoding::percent_decode_str;

use crate::auth::Caller;

/// The console's scripts send this header. A browser lets another site send it only after a CORS preflight,
/// which a node never permits.
const CONSOLE_HEADER: &str = "x-quorate-console";

/// A request to the console.
pub(crate) struct Request {
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) caller: Caller,
}

/// A parameter is missing or invalid.
#[derive(Debug)]
pub(super) struct BadRequest(pub(super) String);

impl fmt::Display for BadRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadRequest {}

impl Request {
    /// A query parameter as bytes, because keys may be binary.
    pub(super) fn bytes(&self, name: &str) -> Option<Vec<u8>> {
        let mut pairs = self.uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
        let (_, value) = pairs.find(|(found, _)| *found == name)?;
        Some(percent_decode_str(value).collect())
    }

    pub(super) fn required(&self, name: &str) -> Result<Vec<u8>, BadRequest> {
        self.bytes(name).ok_or_else(|| BadRequest(format!("the {name} parameter is missing")))
    }

    /// A query parameter as text, or `default` if it is missing or empty.
    pub(super) fn text(&self, name: &str, default: &str) -> String {
        let given = self.bytes(name).filter(|value| !value.is_empty());
        given.map_or_else(|| default.to_owned(), |value| String::from_utf8_lossy(&value).into_owned())
    }

    /// Whether a script has sent the request. It shows its own sign-in form, so the browser must not ask for
    /// a password.
    pub(super) fn is_from_script(&self) -> bool {
        self.headers.contains_key(CONSOLE_HEADER)
    }

    /// Whether the request may change data: it comes from the console itself, or from a program that is not a
    /// browser.
    pub(super) fn is_same_origin(&self) -> bool {
        let is_own = match (self.headers.get("sec-fetch-site"), self.headers.get(ORIGIN)) {
            // This header stays true behind a reverse proxy that changes `Host`. Browsers send it only to
            // HTTPS and loopback.
            (Some(site), _) => site == "same-origin",
            (None, Some(origin)) => {
                let host = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
                host.zip(self.headers.get(HOST)).is_some_and(|((_, host), own)| own == host)
            }
            (None, None) => true,
        };
        is_own && self.is_from_script()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_browsers_send_them() {
        let request = Request {
            uri: "/dashboard/key?db=1&name=a%20%26%00%ff&match=".parse().unwrap(),
            headers: HeaderMap::new(),
            caller: Caller { from: "127.0.0.1:1".parse().unwrap(), secured: None, has_certificate: false },
        };
        assert_eq!(request.required("name").unwrap(), b"a &\0\xff");
        assert_eq!((request.text("db", "0"), request.text("match", "*")), ("1".into(), "*".into()));
        assert!(request.required("none").is_err());
    }
}
