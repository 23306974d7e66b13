//! An HTTP request body that streams several shared buffers without concatenating or copying them.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use aws_sdk_s3::primitives::SdkBody;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

/// Creates a body that the SDK can recreate if it sends the request again.
pub(super) fn shared_body(parts: Vec<Bytes>) -> SdkBody {
    let parts: Arc<[Bytes]> = parts.into();
    SdkBody::retryable(move || {
        let remaining = parts.iter().map(|part| u64::try_from(part.len()).expect("usize fits u64")).sum();
        SdkBody::from_body_1_x(SharedBody { parts: Arc::clone(&parts), next: 0, remaining })
    })
}

struct SharedBody {
    parts: Arc<[Bytes]>,
    next: usize,
    remaining: u64,
}

impl Body for SharedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let Some(part) = self.parts.get(self.next).cloned() else { return Poll::Ready(None) };
        self.next += 1;
        self.remaining -= u64::try_from(part.len()).expect("usize fits u64");
        Poll::Ready(Some(Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        self.next == self.parts.len()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}
