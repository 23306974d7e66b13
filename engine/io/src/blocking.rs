//! Runs blocking calls outside the shard's thread.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::driver::Op;
use crate::oneshot::oneshot;
use crate::operation::{expect_done, submit};

/// Runs `call` on the blocking thread pool and returns its result. The simulator runs it inline.
///
/// A panic in `call` propagates to the awaiting task. Dropping the future does not cancel the call. `call` runs outside
/// any shard, so it must not use this crate's runtime functions.
pub async fn blocking<R: Send + 'static>(call: impl FnOnce() -> R + Send + 'static) -> R {
    let result = run_boxed(Box::new(move || Box::new(call()))).await;
    *result.downcast().expect("the result has the type that the call returns")
}

/// Like [`blocking`], with the types erased, so that the channel and the operation are compiled only once.
async fn run_boxed(call: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
    let (sender, receiver) = oneshot();
    let job = move || {
        // The send fails if the caller has dropped the future.
        let _unwanted = sender.send(catch_unwind(AssertUnwindSafe(call)));
    };
    if let Err(error) = expect_done(submit(Op::Blocking(Box::new(job))).await) {
        panic!("failed to run blocking call: {error}");
    }
    match receiver.await.expect("blocking call sends its result before its operation completes") {
        Ok(result) => result,
        Err(panic) => resume_unwind(panic),
    }
}
