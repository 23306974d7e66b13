//! The error type for wire encoding and decoding. It is `Copy`, so rejecting a frame does not allocate.

/// An error from decoding a frame or encoding a value.
///
/// A decoding error means that the peer sent an invalid frame, and the caller closes the connection. An encoding error
/// indicates a bug in the sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WireError {
    #[error("unexpected end of frame")]
    Short,
    #[error("{0} unexpected bytes after the last field")]
    Trailing(usize),
    #[error("invalid negative length {0}")]
    NegativeLength(i32),
    #[error("array of {0} elements exceeds the frame size")]
    CountAboveFrame(u32),
    /// A message has more [elements](super::REQUEST_ELEMENTS_MAX) than its reader or writer allows.
    #[error("too many elements; split the request, or raise socket.request.max.elements")]
    TooManyElements,
    #[error("field must not be null")]
    Null,
    #[error("string of {0} bytes is too long")]
    StringTooLong(usize),
    /// A byte string, array or frame exceeds 2^31 - 1 bytes or elements, or a request exceeds the partition limit.
    #[error("length {0} exceeds the protocol limit")]
    TooLarge(usize),
    #[error("string is not valid UTF-8")]
    NotUtf8,
    #[error("varint is too long")]
    VarintTooLong,
    /// The presence marker of a nullable struct is neither 1 nor -1.
    #[error("invalid marker {0} for a nullable struct")]
    Marker(i8),
    #[error("tagged field {0} is repeated or out of order")]
    TagOrder(u32),
    /// The value of a tagged field is shorter than its declared size.
    #[error("tagged field {0} does not match its declared size")]
    TagSize(u32),
    /// A field has an undefined value, such as an unknown enum discriminant or format version.
    #[error("invalid field value {0}")]
    Value(i64),
    #[error("unknown API key {0}")]
    UnknownApi(i16),
    #[error("unsupported message version {0}")]
    Version(i16),
}
