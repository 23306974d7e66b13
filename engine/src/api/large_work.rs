//! Lets a handler run a step that cannot yield on the shard if it is small, and on the blocking pool otherwise.

use sakia_metadata::Image;
use sakia_network::connection::Request;

use super::ApiContext;

pub(super) async fn offload_if<T: Send + 'static>(
    is_large: bool,
    request: &Request,
    step: impl FnOnce() -> T + Send + 'static,
) -> T {
    if is_large { request.run_blocking(step).await } else { step() }
}

/// Like [`offload_if`], for a step that reads the metadata image.
pub(super) async fn offload_with_image_if<T: Send + 'static>(
    is_large: bool,
    context: &ApiContext,
    request: &Request,
    step: impl FnOnce(&Image) -> T + Send + 'static,
) -> T {
    let image = context.replicas.metadata().snapshot();
    offload_if(is_large, request, move || step(&image)).await
}
