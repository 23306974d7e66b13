//! Validates produced batches and converts them to their topic's codec, without stalling the shard.
//!
//! An ordinary batch is validated at once, in the shard's decompression buffer. The size of a batch says little about
//! its cost, so validation starts with low limits on the decompressed size and on the number of records plus headers.
//! If the batch exceeds them, it is streamed on the blocking pool, first with medium limits and then with the full
//! ones. All but small conversions run there too. See docs/design/compression.md.
//!
//! Waiting does not reorder batches, because the connection does not start its next request in the meantime.

use std::cell::RefCell;
use std::rc::Rc;

use sakia_config::{BrokerConfig, TopicConfig};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{LogRateLimiter, TaskPriority, maybe_yield, now, oneshot, spawn, wall_clock_ms};
use sakia_log::limits::PRODUCED_BATCH_BYTES_MAX;
use sakia_network::offload::Offload;
use sakia_protocol::batch::{
    BatchError, CheckLimits, CheckedBatch, CompressionLevel, Conversion, DecompressionBuffer, FramedBatch,
    INLINE_BATCH_ELEMENTS_MAX, INLINE_DECOMPRESSION_BYTES_MAX, NullKeys, TimestampRule, TimestampType, ValidatedBatch,
};
use sakia_replica::partition::messages::PartitionError;

/// How many bytes of uncompressed batches are validated between two readings of the clock. They take well under a
/// millisecond.
const VALIDATION_CLOCK_INTERVAL_BYTES: usize = 64 << 10;

/// The uncompressed size up to which the shard converts a batch itself. That takes about 2 ms with gzip, and much
/// less with the other codecs.
const INLINE_CONVERSION_BYTES_MAX: usize = 64 << 10;

/// The largest batch that the shard validates itself. Only a topic with a raised `max.message.bytes` accepts more.
const INLINE_VALIDATION_BYTES_MAX: usize = 2 << 20;

/// The limits of the first validation on the blocking pool.
const MEDIUM_DECOMPRESSION_BYTES_MAX: usize = 16 << 20;
const MEDIUM_ELEMENTS_MAX: usize = 1_000_000;

/// The memory per shard for converted batches that have not been appended yet. At the limit, requests that need a
/// conversion wait. A larger batch waits until it is the only one.
const CONVERTED_BYTES_MAX: usize = 16 << 20;

/// The state that the produce requests of one shard share.
pub(super) struct ValidationResources {
    /// Each queue allows one call on the blocking pool, which bounds the memory of the codecs and the delay of other
    /// calls. There are two so that a batch within the medium limits never waits for one that takes seconds.
    medium_queue: Offload,
    large_queue: Offload,
    /// It holds at most [`INLINE_DECOMPRESSION_BYTES_MAX`] of records.
    decompression_buffer: RefCell<DecompressionBuffer>,
    converted_memory: Rc<Semaphore>,
    rejection_log_limiter: LogRateLimiter,
}

impl ValidationResources {
    pub(super) fn new() -> Self {
        Self {
            medium_queue: Offload::default(),
            large_queue: Offload::default(),
            decompression_buffer: RefCell::default(),
            converted_memory: Semaphore::new(CONVERTED_BYTES_MAX),
            rejection_log_limiter: LogRateLimiter::default(),
        }
    }

    /// Logs why a batch is invalid, and returns the error for the response.
    pub(super) fn reject(&self, topic: &str, partition: i32, error: BatchError) -> PartitionError {
        let mut reason = error.message.into_owned();
        if error.exceeds_work_limit {
            reason += "; send smaller batches, or raise message.max.decompressed.bytes on the broker";
        }
        if let Some(count) = self.rejection_log_limiter.record(1, now().as_duration()) {
            tracing::info!(
                topic,
                partition,
                error = error.code.name(),
                reason,
                first_record_error = error.records.first().map(|fault| fault.message.as_str()),
                count,
                "rejected an invalid record batch"
            );
        }
        PartitionError {
            message: error.is_message_sent.then_some(reason),
            record_errors: error.records.into_iter().map(|fault| (fault.batch_index, Some(fault.message))).collect(),
            ..PartitionError::code(error.code)
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct BatchRules {
    limits: CheckLimits,
    /// `None` if the topic keeps the producer's codec.
    target: Option<CompressionLevel>,
}

impl BatchRules {
    pub(super) fn new(broker: &BrokerConfig, topic: &TopicConfig) -> Self {
        let timestamps = match topic.timestamp_type {
            TimestampType::LogAppendTime => TimestampRule::Replaced,
            TimestampType::CreateTime => {
                TimestampRule::within(wall_clock_ms(), topic.timestamp_before_max_ms, topic.timestamp_after_max_ms)
            }
        };
        let limits = CheckLimits {
            batch_bytes_max: topic.max_batch_bytes.min(PRODUCED_BATCH_BYTES_MAX),
            decompressed_bytes_max: broker.max_decompressed_bytes,
            record_bytes_max: topic.max_record_bytes,
            elements_max: usize::MAX,
            timestamps,
            null_keys: if topic.cleanup_policy.has_compact() { NullKeys::Rejected } else { NullKeys::Allowed },
        };
        Self { limits, target: topic.compression.target() }
    }

    /// Returns the limits of an attempt that ends early if the batch needs more work than this.
    fn with_work_limits(&self, decompressed_bytes_max: usize, elements_max: usize) -> CheckLimits {
        let decompressed_bytes_max = decompressed_bytes_max.min(self.limits.decompressed_bytes_max);
        CheckLimits { decompressed_bytes_max, elements_max, ..self.limits }
    }
}

pub(super) enum Validation {
    Done(Result<CheckedBatch, BatchError>),
    /// The batch must be passed to [`BatchValidator::finish`].
    Deferred(DeferredWork),
}

/// The work on a batch that may have to wait.
pub(super) enum DeferredWork {
    Validate(FramedBatch),
    Convert(Conversion),
}

/// Validates the batches of one request, and lets the shard's other tasks run in between.
pub(super) struct BatchValidator<'a> {
    resources: &'a ValidationResources,
    /// The bytes that were validated since the clock was last read.
    unchecked_bytes: usize,
}

impl<'a> BatchValidator<'a> {
    pub(super) fn new(resources: &'a ValidationResources) -> Self {
        Self { resources, unchecked_bytes: 0 }
    }

    /// Validates a batch of `bytes` as far as that is possible without waiting.
    pub(super) fn start(&mut self, batch: FramedBatch, bytes: usize, rules: &BatchRules) -> Validation {
        if bytes > INLINE_VALIDATION_BYTES_MAX {
            return Validation::Deferred(DeferredWork::Validate(batch));
        }
        if batch.is_compressed() {
            self.record_unknown_cost();
        }
        // A record or header takes at least two bytes, so a small uncompressed batch needs no second attempt.
        let validated = if batch.is_compressed() || bytes / 2 > INLINE_BATCH_ELEMENTS_MAX {
            let limits = rules.with_work_limits(INLINE_DECOMPRESSION_BYTES_MAX, INLINE_BATCH_ELEMENTS_MAX);
            let buffer = &mut self.resources.decompression_buffer.borrow_mut();
            match batch.clone().validate_buffered(&limits, rules.target, buffer) {
                Err(error) if error.exceeds_work_limit => return Validation::Deferred(DeferredWork::Validate(batch)),
                validated => validated,
            }
        } else {
            batch.validate(&rules.limits, rules.target)
        };
        match validated {
            Ok(ValidatedBatch::Unchanged(batch)) => {
                self.unchecked_bytes += batch.len();
                Validation::Done(Ok(batch))
            }
            Ok(ValidatedBatch::Convert(conversion)) => Validation::Deferred(DeferredWork::Convert(conversion)),
            Err(error) => {
                self.record_unknown_cost();
                Validation::Done(Err(error))
            }
        }
    }

    /// Completes deferred work. Before it waits for memory, it calls `dispatch`, which must send the request's earlier
    /// batches to their shards. They may hold the memory themselves.
    pub(super) async fn finish(
        &mut self,
        work: DeferredWork,
        rules: BatchRules,
        dispatch: impl AsyncFnOnce(),
    ) -> Result<CheckedBatch, BatchError> {
        self.record_unknown_cost();
        let resources = self.resources;
        let mut queue = &resources.medium_queue;
        let conversion = match work {
            DeferredWork::Convert(conversion) => conversion,
            DeferredWork::Validate(batch) => {
                let copy = batch.clone();
                let limits = rules.with_work_limits(MEDIUM_DECOMPRESSION_BYTES_MAX, MEDIUM_ELEMENTS_MAX);
                let mut validated = queue.run(move || copy.validate(&limits, rules.target)).await;
                if validated.as_ref().is_err_and(|error| error.exceeds_work_limit) {
                    queue = &resources.large_queue;
                    validated = queue.run(move || batch.validate(&rules.limits, rules.target)).await;
                }
                match validated? {
                    ValidatedBatch::Unchanged(batch) => return Ok(batch),
                    ValidatedBatch::Convert(conversion) => conversion,
                }
            }
        };
        let memory = &resources.converted_memory;
        let estimate = conversion.uncompressed_len().min(rules.limits.batch_bytes_max);
        if memory.has_waiters() || memory.acquired() + estimate > CONVERTED_BYTES_MAX {
            dispatch().await;
        }
        let mut permit = memory.acquire(estimate, estimate).await;
        let batch = if conversion.uncompressed_len() <= INLINE_CONVERSION_BYTES_MAX {
            conversion.run()?
        } else {
            queue.run(move || conversion.run()).await?
        };
        permit.resize(batch.len());
        // Another shard may drop the batch, but only this one can release the permit.
        let (guard, dropped) = oneshot::<()>();
        spawn(TaskPriority::Foreground, async move {
            dropped.await;
            drop(permit);
        })
        .detach();
        Ok(batch.with_guard(guard))
    }

    /// Accounts for work whose cost does not follow from a size, such as that on a compressed or rejected batch.
    pub(super) fn record_unknown_cost(&mut self) {
        self.unchecked_bytes += VALIDATION_CLOCK_INTERVAL_BYTES;
    }

    /// Yields if the task has used up its time slice. Call this between validations and after the last one.
    pub(super) async fn maybe_yield(&mut self) {
        if self.unchecked_bytes >= VALIDATION_CLOCK_INTERVAL_BYTES {
            self.unchecked_bytes = 0;
            maybe_yield().await;
        }
    }
}
