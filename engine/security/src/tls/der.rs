//! The few DER operations that the certificate and key libraries do not offer.

use x509_parser::asn1_rs::{Any, FromDer};

pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OBJECT_IDENTIFIER: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;
/// The explicit tag `[0]`. Add `n` for `[n]`.
pub(super) const EXPLICIT: u8 = 0xa0;

/// One encoded value.
pub(super) struct Element<'a> {
    /// The tag, the length and the content.
    pub(super) encoded: &'a [u8],
    pub(super) content: &'a [u8],
}

/// Returns the elements of an encoded sequence or set, or `None` if it is malformed.
pub(super) fn elements(encoded: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut remaining = Any::from_der(encoded).ok()?.1.data;
    let mut elements = Vec::new();
    while !remaining.is_empty() {
        let (rest, value) = Any::from_der(remaining).ok()?;
        elements.push(Element { encoded: &remaining[..remaining.len() - rest.len()], content: value.data });
        remaining = rest;
    }
    Some(elements)
}

/// Encodes a value whose content is the concatenation of `parts`.
pub(super) fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut encoded = vec![tag];
    if let Ok(length @ ..0x80) = u8::try_from(content.len()) {
        encoded.push(length);
    } else {
        let length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
        encoded.push(0x80 | u8::try_from(length.len()).expect("a length has at most eight bytes"));
        encoded.extend(length);
    }
    encoded.extend(content);
    encoded
}
