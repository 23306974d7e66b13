//! Interprets the HTTP responses of object stores.
//!
//! This module maps the status, error code and headers of one attempt to a [`StoreError`], and verifies that the
//! response to a range GET contains exactly the requested bytes. It performs no I/O.

use std::ops::Range;

use sakia_remote::key::ObjectKey;
use sakia_remote::request::{Listing, More, StoreError};

#[derive(Clone, Copy, Debug)]
pub struct HttpFailure<'a> {
    /// The HTTP status, or `None` if no response arrived.
    pub status: Option<u16>,
    /// The store's error code, such as `NoSuchKey`, if the response contains one.
    pub code: Option<&'a str>,
    /// A human-readable error message.
    pub text: &'a str,
}

/// Maps a failed request to the [`StoreError`] variant that determines how the caller handles it.
pub fn classify(failure: HttpFailure<'_>) -> StoreError {
    let reason = describe(failure);
    // The error code takes precedence, because stores send some codes with more than one status.
    match failure.code {
        Some(
            "RequestTimeout"
            | "ExpiredToken"
            | "InvalidToken"
            | "TokenRefreshRequired"
            | "RequestTimeTooSkewed"
            | "SlowDown"
            | "ServiceUnavailable"
            | "Throttling"
            | "ThrottlingException"
            | "KMS.ThrottlingException",
        ) => return StoreError::Transient { reason },
        Some("NoSuchKey") => return StoreError::NotFound,
        Some("NoSuchBucket" | "ContainerNotFound") => return StoreError::Rejected { reason },
        Some("ConditionalRequestConflict" | "OperationAborted") => return StoreError::Conflict,
        Some("PreconditionFailed" | "BlobAlreadyExists") => return StoreError::AlreadyExists,
        _ => {}
    }
    match failure.status {
        None => StoreError::Unknown { reason, timed_out: false },
        Some(404) => StoreError::NotFound,
        Some(409) => StoreError::Conflict,
        Some(412) => StoreError::AlreadyExists,
        Some(408 | 425 | 429 | 503) => StoreError::Transient { reason },
        Some(501) => StoreError::Rejected { reason },
        Some(500..) => StoreError::Unknown { reason, timed_out: false },
        Some(300..500) => StoreError::Rejected { reason },
        // The status indicates success, but the response could not be parsed.
        Some(_) => StoreError::Unknown { reason, timed_out: false },
    }
}

fn describe(failure: HttpFailure<'_>) -> String {
    let text = match (failure.status, failure.code) {
        (Some(status), Some(code)) => format!("{status} {code}: {}", failure.text),
        (Some(status), None) => format!("{status}: {}", failure.text),
        (None, _) => failure.text.to_owned(),
    };
    // Some errors of the SDKs span several lines.
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match message_advice(failure).or_else(|| failure.code.and_then(advice)).or_else(|| transport_advice(failure)) {
        Some(advice) => format!("{text}; {advice}"),
        None => text,
    }
}

/// Returns advice for the rejections that share their error codes with others, and differ only in their messages.
fn message_advice(failure: HttpFailure<'_>) -> Option<&'static str> {
    if !matches!(failure.status, Some(400..=499 | 501)) {
        return None;
    }
    let text = format!("{} {}", failure.code.unwrap_or_default(), failure.text).to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
    if mentions(&["content-sha256", "contentsha256", "unsigned-payload", "unsigned payload"]) {
        Some("if the store demands signed payloads, add `sign-payload=true` to its s3:// URL")
    } else if mentions(&["checksum", "content-md5", "contentmd5"]) && mentions(&["missing", "require"]) {
        Some("the store demands checksums; add `checksum=crc32c` to its s3:// URL")
    } else if mentions(&["vpc endpoint policy"]) {
        Some("allow this bucket and action in the policy of the VPC endpoint")
    } else if mentions(&["explicit deny in a resource-based policy"]) {
        Some(
            "check the bucket policy; if it requires a VPC endpoint, add the gateway endpoint to this host's route \
             table, and list the bucket's host in NO_PROXY",
        )
    } else {
        None
    }
}

/// Returns advice for the operator if the error code indicates a configuration problem.
fn advice(code: &str) -> Option<&'static str> {
    match code {
        "SignatureDoesNotMatch" | "InvalidAccessKeyId" => {
            Some("check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and the region in the URL")
        }
        "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired" => Some("renew the credentials or AWS_SESSION_TOKEN"),
        "PermanentRedirect" | "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" => {
            Some("set the `region` parameter of the URL to the bucket's region")
        }
        "RequestTimeTooSkewed" => Some("synchronize this machine's clock"),
        // S3 Express does not say which policy has denied a request.
        "AccessDenied" => Some(
            "grant these credentials permission to read, write, list and delete objects in the bucket, and use the \
             VPC endpoint if the bucket policy requires one",
        ),
        "AuthenticationFailed" => Some("check the account in the URL and AZURE_STORAGE_ACCOUNT_KEY"),
        "AuthorizationPermissionMismatch" => {
            Some("grant this identity the Storage Blob Data Contributor role on the container")
        }
        "NoSuchBucket" | "ContainerNotFound" => Some("create the bucket, or correct its name in the URL"),
        "NotImplemented" => Some("use a store that supports conditional writes (If-None-Match) and range reads"),
        "KMS.NotFoundException"
        | "KMS.DisabledException"
        | "KMS.KMSInvalidStateException"
        | "KMS.AccessDeniedException" => {
            Some("check `sse-kms-key-id` in the URL, and that the key is enabled and allows these credentials")
        }
        _ => None,
    }
}

/// Returns advice for a failure without an error code. The HTTP clients expose its cause only as text.
fn transport_advice(failure: HttpFailure<'_>) -> Option<&'static str> {
    let text = failure.text.to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
    match failure.status {
        Some(301 | 307) => Some("check the `region` and `endpoint` parameters of the URL"),
        Some(401 | 403) => Some("check the credentials and their permissions for the bucket"),
        Some(407) => Some("check the user and password in HTTP_PROXY"),
        Some(_) => None,
        // The message about missing credentials has its own advice, and may quote the failure of a credential source.
        None if mentions(&["credentials"]) => None,
        None if mentions(&["through the proxy"]) && !mentions(&["certificate"]) => {
            Some("check HTTPS_PROXY or HTTP_PROXY, or list the store's host in NO_PROXY")
        }
        None if mentions(&["dns error", "failed to lookup address"]) => {
            Some("check the host name in the `endpoint` or `region` parameter of the URL, and this machine's DNS")
        }
        None if mentions(&["certificate"]) => Some(
            "trust the store's certificate or its issuer with SSL_CERT_FILE, or with AWS_CA_BUNDLE, which takes \
             precedence, and use the host name of the certificate in `endpoint`",
        ),
        None if mentions(&["corrupt message", "tls", "handshake"]) => {
            Some("the TLS handshake failed; check whether `endpoint` must begin with http:// instead of https://")
        }
        None if mentions(&["connection refused", "tcp connect error", "connect timeout"]) => Some(
            "check the host and port in the `endpoint` parameter of the URL or in AWS_ENDPOINT_URL, and that the store \
             is running",
        ),
        None => None,
    }
}

/// Returns the position of the requested bytes within the body of a response to a range GET.
///
/// `content_range` is the `Content-Range` header, which a 206 response has and a 200 response does not. A 200 response
/// with the whole object is accepted, and the caller extracts the returned range from it.
///
/// # Errors
/// [`StoreError::OutOfRange`] if the object ends before the requested range does, or [`StoreError::InvalidResponse`] if
/// the headers do not match the request.
pub fn locate_range(
    requested: &Range<u64>,
    content_range: Option<&str>,
    content_length: Option<u64>,
) -> Result<Range<u64>, StoreError> {
    let Some(content_range) = content_range else {
        let length = content_length
            .ok_or_else(|| invalid_response("response has neither Content-Range nor Content-Length".to_owned()))?;
        return if length < requested.end {
            Err(StoreError::OutOfRange { requested: requested.end, length: Some(length) })
        } else {
            Ok(requested.clone())
        };
    };
    let (range, total) = parse_content_range(content_range)
        .ok_or_else(|| invalid_response(format!("invalid Content-Range {content_range:?}")))?;
    if total < requested.end {
        return Err(StoreError::OutOfRange { requested: requested.end, length: Some(total) });
    }
    if range != *requested {
        return Err(invalid_response(format!("received range {range:?}, requested {requested:?}")));
    }
    if content_length.is_some_and(|length| length != requested.end - requested.start) {
        return Err(invalid_response(format!(
            "Content-Length {content_length:?} does not match requested range {requested:?}"
        )));
    }
    Ok(0..requested.end - requested.start)
}

/// Removes the keys up to and including `after` from a page.
///
/// # Errors
/// [`StoreError::InvalidResponse`] if no key remains although more pages follow. Some stores ignore the start key and
/// always return the first page, which would make the caller loop forever.
pub fn retain_keys_after(mut page: Listing, after: Option<&ObjectKey>) -> Result<Listing, StoreError> {
    page.objects.retain(|object| after.is_none_or(|after| object.key > *after));
    if page.objects.is_empty() && page.more == More::Yes {
        let after = after.map_or("", ObjectKey::as_str);
        return Err(invalid_response(format!("listing returned no keys after {after:?} but is truncated")));
    }
    Ok(page)
}

/// Parses the object length from the `Content-Range` header of a 416 response (`bytes */total`).
pub fn parse_unsatisfied_range(content_range: &str) -> Option<u64> {
    content_range.strip_prefix("bytes */")?.parse().ok()
}

/// Returns the text of the first element called `name` in an XML error body. The element must not have children.
pub fn xml_element<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = body.split_once(&format!("<{name}>"))?;
    rest.split_once("</").map(|(text, _)| text)
}

/// Formats an error together with its chain of sources, since usually only the innermost one is informative.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let chain = std::iter::successors(Some(error), |error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn invalid_response(reason: String) -> StoreError {
    StoreError::InvalidResponse { reason }
}

/// Parses `bytes first-last/total`, where `last` is inclusive.
fn parse_content_range(text: &str) -> Option<(Range<u64>, u64)> {
    let (range, total) = text.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let end = last.parse::<u64>().ok()?.checked_add(1)?;
    Some((first.parse().ok()?..end, total.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use sakia_remote::request::ListedObject;

    fn kind(status: u16, code: Option<&str>) -> StoreError {
        classify(HttpFailure { status: Some(status), code, text: "" })
    }

    #[test]
    fn distinguishes_conflict_already_exists_and_not_found() {
        assert_eq!(kind(409, Some("ConditionalRequestConflict")), StoreError::Conflict);
        assert_eq!(kind(412, None), StoreError::AlreadyExists);
        assert_eq!(kind(404, Some("NoSuchKey")), StoreError::NotFound);
        assert!(matches!(kind(404, Some("NoSuchBucket")), StoreError::Rejected { .. }));
        assert_eq!(kind(409, Some("BlobAlreadyExists")), StoreError::AlreadyExists);
        assert_eq!(kind(404, Some("BlobNotFound")), StoreError::NotFound);
        assert!(matches!(kind(404, Some("ContainerNotFound")), StoreError::Rejected { .. }));
    }

    #[test]
    fn extracts_code_and_message_from_xml_body() {
        let body = "<?xml version=\"1.0\"?><Error><Code>NoSuchKey</Code><Message>no such</Message></Error>";
        assert_eq!((xml_element(body, "Code"), xml_element(body, "Message")), (Some("NoSuchKey"), Some("no such")));
        assert_eq!((xml_element(body, "Key"), xml_element("<Code>cut", "Code")), (None, None));
    }

    #[test]
    fn transient_error_codes_are_retried_regardless_of_status() {
        let cases = [
            (400, "RequestTimeout"),
            (400, "ExpiredToken"),
            (403, "ExpiredToken"),
            (403, "RequestTimeTooSkewed"),
            (503, "SlowDown"),
        ];
        for (status, code) in cases {
            assert!(matches!(kind(status, Some(code)), StoreError::Transient { .. }), "{status} {code}");
        }
        assert!(matches!(kind(429, None), StoreError::Transient { .. }));
    }

    #[test]
    fn access_denied_is_rejected_rather_than_not_found() {
        assert!(matches!(kind(403, Some("AccessDenied")), StoreError::Rejected { .. }));
        assert!(matches!(kind(501, Some("NotImplemented")), StoreError::Rejected { .. }));
        assert!(matches!(kind(301, Some("PermanentRedirect")), StoreError::Rejected { .. }));
    }

    #[test]
    fn transport_errors_include_operator_advice() {
        let cases = [
            ("dns error: failed to lookup address information", "DNS"),
            ("tcp connect error: Connection refused (os error 111)", "store is running"),
            ("client error (Connect): connect timeout after 3s", "store is running"),
            ("invalid peer certificate: UnknownIssuer", "SSL_CERT_FILE"),
            ("received corrupt message of type InvalidContentType", "http://"),
        ];
        for (text, part) in cases {
            let error = classify(HttpFailure { status: None, code: None, text }).to_string();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn configuration_errors_include_operator_advice() {
        let remedies = [
            ("SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"),
            ("NoSuchBucket", "create the bucket"),
            ("NotImplemented", "If-None-Match"),
        ];
        for (code, part) in remedies {
            let message = kind(403, Some(code)).to_string();
            assert!(message.contains(code) && message.contains(part), "{message}");
        }
    }

    #[test]
    fn demands_of_a_store_or_policy_name_the_remedy() {
        let message = |status, code, text| classify(HttpFailure { status: Some(status), code, text }).to_string();
        for (status, code, text, remedy) in [
            (400, "InvalidRequest", "Missing required header for this request: Content-MD5", "`checksum=crc32c`"),
            (400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required", "`checksum=crc32c`"),
            (411, "MissingContentMD5", "", "`checksum=crc32c`"),
            (400, "XAmzContentSHA256Mismatch", "", "`sign-payload=true`"),
            (501, "NotImplemented", "UNSIGNED-PAYLOAD is not supported", "`sign-payload=true`"),
            (403, "AccessDenied", "because no VPC endpoint policy allows the action", "policy of the VPC endpoint"),
            (403, "AccessDenied", "with an explicit deny in a resource-based policy", "route table"),
            (403, "AccessDenied", "Access Denied", "VPC endpoint"),
        ] {
            assert!(message(status, Some(code), text).contains(remedy), "{code}: {text}");
        }
        assert!(message(407, None, "").contains("HTTP_PROXY"));
        assert!(!message(400, Some("BadDigest"), "The checksum does not match").contains("checksum=crc32c"));
    }

    #[test]
    fn internal_error_and_missing_response_have_unknown_outcome() {
        assert!(matches!(kind(500, Some("InternalError")), StoreError::Unknown { .. }));
        assert!(matches!(
            classify(HttpFailure { status: None, code: None, text: "reset" }),
            StoreError::Unknown { .. }
        ));
    }

    #[test]
    fn accepts_only_the_requested_range() {
        let requested = 100..200;
        assert_eq!(locate_range(&requested, Some("bytes 100-199/1000"), Some(100)), Ok(0..100));
        assert_eq!(
            locate_range(&requested, None, Some(1000)),
            Ok(100..200),
            "the range is extracted from the whole object"
        );
        let invalid_response = [
            (Some("bytes 0-99/1000"), Some(100)),
            (Some("bytes 100-149/1000"), Some(50)),
            (Some("bytes 100-199/1000"), Some(99)),
            (Some("bytes 100-199/*"), Some(100)),
            (Some("items 1-2/3"), Some(100)),
            (None, None),
        ];
        for (content_range, length) in invalid_response {
            let got = locate_range(&requested, content_range, length);
            assert!(matches!(got, Err(StoreError::InvalidResponse { .. })), "{content_range:?} {length:?}: {got:?}");
        }
    }

    #[test]
    fn listing_fails_if_store_ignores_start_key() {
        let names = ["a", "b", "c"].map(ObjectKey::new);
        let first = |more| {
            let objects = names.iter().map(|key| ListedObject { key: key.clone(), length: 1, modified_ms: 0 });
            Listing { objects: objects.collect(), more }
        };
        let count_after = |more, after: Option<usize>| {
            retain_keys_after(first(more), after.map(|after| &names[after])).map(|page| page.objects.len())
        };
        assert_eq!(
            [count_after(More::Yes, None), count_after(More::Yes, Some(0)), count_after(More::No, Some(2))],
            [Ok(3), Ok(2), Ok(0)]
        );
        assert!(matches!(count_after(More::Yes, Some(2)), Err(StoreError::InvalidResponse { .. })));
    }

    #[test]
    fn clamped_range_is_reported_as_out_of_range() {
        let short = Err(StoreError::OutOfRange { requested: 200, length: Some(150) });
        assert_eq!(locate_range(&(100..200), Some("bytes 100-149/150"), Some(50)), short);
        assert_eq!(locate_range(&(100..200), None, Some(150)), short);
        assert_eq!(parse_unsatisfied_range("bytes */150"), Some(150));
    }
}
