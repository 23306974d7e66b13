//! An HTTP request body that streams several shared buffers without concatenating them. Only small buffers are
//! copied.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use aws_sdk_s3::primitives::SdkBody;
use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use usize_cast::FromUsize;

/// Adjacent buffers below this size are copied into one frame. The HTTP client writes at most 16 frames per system
/// call, so an object with many small slices would otherwise be sent in many small TCP segments.
const SMALL_PART_BYTES: usize = 8 << 10;

/// The maximum size of such a frame.
const COPIED_FRAME_BYTES_MAX: usize = 64 << 10;

pub(super) fn shared_body(parts: Vec<Bytes>) -> SdkBody {
    let remaining = parts.iter().map(|part| u64::from_usize(part.len())).sum();
    SdkBody::from_body_1_x(SharedBody { parts, next: 0, remaining })
}

struct SharedBody {
    parts: Vec<Bytes>,
    next: usize,
    remaining: u64,
}

impl SharedBody {
    fn next_frame(&mut self) -> Option<Bytes> {
        let rest = &self.parts[self.next..];
        let mut count = 0;
        let mut length = 0;
        for part in rest.iter().take_while(|part| part.len() < SMALL_PART_BYTES) {
            if length + part.len() > COPIED_FRAME_BYTES_MAX {
                break;
            }
            count += 1;
            length += part.len();
        }
        let frame = if count <= 1 {
            rest.first()?.clone()
        } else {
            let mut frame = BytesMut::with_capacity(length);
            rest[..count].iter().for_each(|part| frame.extend_from_slice(part));
            frame.freeze()
        };
        self.next += count.max(1);
        self.remaining -= u64::from_usize(frame.len());
        Some(frame)
    }
}

impl Body for SharedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Poll::Ready(self.next_frame().map(|frame| Ok(Frame::data(frame))))
    }

    fn is_end_stream(&self) -> bool {
        self.next == self.parts.len()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_parts_are_combined_and_large_parts_are_shared() {
        let lengths = [1000; 70].into_iter().chain([SMALL_PART_BYTES, 5, 100_000, 7, 9]);
        let parts: Vec<Bytes> = (0..).zip(lengths).map(|(fill, length)| vec![fill; length].into()).collect();
        let expected = parts.concat();
        let remaining = u64::from_usize(expected.len());
        let mut body = SharedBody { parts: parts.clone(), next: 0, remaining };
        let frames: Vec<Bytes> = std::iter::from_fn(|| body.next_frame()).collect();
        assert_eq!(frames.iter().map(Bytes::len).collect::<Vec<_>>(), [65_000, 5000, 8192, 5, 100_000, 16]);
        assert_eq!(frames.concat(), expected);
        assert_eq!(frames[4].as_ptr(), parts[72].as_ptr());
        assert!(body.is_end_stream() && body.remaining == 0);
    }
}
