//! Rejects workloads whose settings contradict each other.

use std::fs::File;

use super::IDEMPOTENT_IN_FLIGHT_MAX;
use crate::error::BenchError;
use crate::workload::{Acks, KeyDistribution, Payload, ProducerSpec, StartOffset, Workload};

/// Checks everything that can be checked without the cluster. `finds_max` is whether `--find-max` is given.
pub(crate) fn validate(workload: &Workload, finds_max: bool) -> Result<(), BenchError> {
    let filler = workload.backlog.as_ref().map(|backlog| &backlog.producer);
    workload.producer.iter().chain(filler).try_for_each(validate_producer)?;
    let producer = workload.producer.as_ref();
    let creates_topics = workload.topics.names.is_empty();
    let has_backlog = creates_topics && workload.backlog.is_some();
    let starts_at_end = workload.consumer.as_ref().is_some_and(|consumer| consumer.start == StartOffset::Latest);
    let lacks_acks = producer.is_some_and(|producer| producer.acks == Acks::None);
    let is_rack_aware = producer.is_some_and(|producer| producer.is_rack_aware);
    let has_keys = producer.is_some_and(|producer| producer.keys != KeyDistribution::None);
    let is_queue = workload.consumer.as_ref().is_some_and(|consumer| consumer.queue.is_some());
    let contradictions = [
        (producer.is_none() && workload.consumer.is_none(), "the workload has neither producers nor consumers"),
        (workload.duration.is_zero(), "--duration must be above zero"),
        (
            workload.verify && producer.is_none(),
            "--verify needs the producers' acknowledgements: use `produce` or `e2e`, or add --direct",
        ),
        (workload.verify && lacks_acks, "--verify needs acknowledgements, so it cannot be combined with --acks 0"),
        (workload.verify && is_queue, "--verify checks the order of records, which --queue does not keep"),
        (has_backlog && starts_at_end, "--from latest would skip the backlog; add --topic to follow existing topics"),
        (
            producer.is_none() && creates_topics && !has_backlog,
            "there is nothing to consume: give --topic, or a --backlog above zero",
        ),
        (is_rack_aware && workload.client_rack.is_none(), "--rack-aware needs the producers' zone: add --client-rack"),
        (is_rack_aware && has_keys, "--rack-aware cannot be combined with --keys, because a key selects its partition"),
        (finds_max && producer.is_none(), "--find-max needs producers: use `produce` or `e2e`"),
        (finds_max && has_backlog, "--find-max cannot be combined with --backlog"),
    ];
    match contradictions.into_iter().find(|(applies, _)| *applies) {
        Some((_, reason)) => Err(BenchError::invalid(reason)),
        None => Ok(()),
    }
}

fn validate_producer(producer: &ProducerSpec) -> Result<(), BenchError> {
    if producer.idempotence && producer.acks != Acks::All {
        return Err(BenchError::invalid("--idempotence requires --acks all"));
    }
    if producer.idempotence && producer.in_flight > IDEMPOTENT_IN_FLIGHT_MAX {
        let limit = IDEMPOTENT_IN_FLIGHT_MAX;
        return Err(BenchError::invalid(format!("--idempotence requires --in-flight {limit} or less")));
    }
    if let Payload::File(path) = &producer.payload {
        File::open(path).map_err(|error| {
            BenchError::invalid(format!("cannot read the payload file {}: {error}", path.display()))
        })?;
    }
    Ok(())
}
