//! Builds HTTP responses, all of which have the same security headers.

use bytes::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};

/// Allows only the console's own files. There is no inline script or style, and no other site may frame a page.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                                       connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(crate) fn new(status: StatusCode, media_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, browsers would also omit the origin of a login, which the console checks.
        (header::REFERRER_POLICY, "same-origin"),
    ];
    for (name, value) in headers {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

pub(crate) fn text(status: StatusCode, line: &str) -> Response<Bytes> {
    new(status, "text/plain; charset=utf-8", format!("{line}\n"))
}

/// Redirects to `location`. Anything but a path of this console is replaced by `/`.
pub(crate) fn redirect(location: &str) -> Response<Bytes> {
    // Browsers read `//host` and `/\host` as another site, and remove whitespace before they do so.
    let is_local = location.starts_with('/')
        && !location.starts_with("//")
        && location.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    let location = if is_local { HeaderValue::from_str(location).ok() } else { None };
    let mut response = text(StatusCode::SEE_OTHER, "see other");
    response.headers_mut().insert(header::LOCATION, location.unwrap_or(HeaderValue::from_static("/")));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_never_leave_the_console() {
        assert_eq!(redirect("/topic?name=a").headers()[header::LOCATION], "/topic?name=a");
        for location in ["", "//evil.test", "/\\evil.test", "/\t/evil.test", "https://evil.test", "/a\r\nb: c", " /"] {
            assert_eq!(redirect(location).headers()[header::LOCATION], "/", "{location:?}");
        }
    }
}
