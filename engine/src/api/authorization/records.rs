//! The rules of Produce and Fetch. They work on the borrowed views, and allocate only for a denial.

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_metadata::acl::AclOperation::{self, ClusterAction, Read, Write};
use sakia_metadata::acl::ResourceType::{Topic, TransactionalId};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::fetch_view::FetchView;
use sakia_protocol::produce_view::ProduceView;
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_replica::fetch_session::{ConsumerSession, ResponsePartition, SessionTopic};
use sakia_replica::partition::messages::FetchPartitionData;

use super::{RuleContext, apply};
use crate::api::ApiContext;
use crate::api::fetch::FetchResponseBody;

/// The errors of the topics to which a Produce request may not write, in the order of their positions in the request.
#[derive(Default)]
pub(in crate::api) struct DeniedTopics(Vec<(usize, ErrorCode)>);

impl DeniedTopics {
    /// Returns the error of the topic at `position`, if it is denied.
    pub(in crate::api) fn check(&self, position: usize) -> Result<(), ErrorCode> {
        match self.0.binary_search_by_key(&position, |(position, _)| *position) {
            Ok(index) => Err(self.0[index].1),
            Err(_) => Ok(()),
        }
    }
}

/// Checks the topics of a Produce request, and its transactional ID if it has a transactional batch.
pub(in crate::api) fn authorize_produce(context: &ApiContext, request: &Request, view: &ProduceView) -> DeniedTopics {
    let denied = apply(context, request, |access| {
        let reject_transaction = || {
            let positions = 0..view.topics().len();
            DeniedTopics(positions.map(|position| (position, ErrorCode::TransactionalIdAuthorizationFailed)).collect())
        };
        if let Some(id) = view.transactional_id()
            && is_transactional(view)
            && !access.authorize(Write, TransactionalId, id)
        {
            return reject_transaction();
        }
        let errors = view.topics().enumerate().filter_map(|(position, topic)| {
            authorize_topic(access, Write, topic.topic()).err().map(|error| (position, error))
        });
        let denied = DeniedTopics(errors.collect());
        // The handler rejects a transactional batch without a transactional ID, but it does not read denied batches.
        if !denied.0.is_empty() && view.transactional_id().is_none() && is_transactional(view) {
            return reject_transaction();
        }
        denied
    });
    denied.unwrap_or_default()
}

fn is_transactional(view: &ProduceView) -> bool {
    let mut partitions = view.topics().flat_map(|topic| topic.partitions());
    partitions.any(|it| BatchHeader::parse(it.records_bytes()).is_ok_and(|header| header.attributes.is_transactional()))
}

/// Checks a topic from which a consumer is about to read. A fetch calls this before every read, including those that
/// follow a wait.
pub(in crate::api) fn authorize_read(
    context: &ApiContext,
    request: &Request,
    topic: TopicRef<'_>,
) -> Result<(), ErrorCode> {
    apply(context, request, |access| authorize_topic(access, Read, topic)).unwrap_or(Ok(()))
}

/// After a change of the ACLs, makes the session read its denied partitions, so that even idle ones report the error.
pub(in crate::api) fn review_session(context: &ApiContext, request: &Request, session: &mut ConsumerSession) {
    apply(context, request, |access| {
        if session.acls.has_changed(&access.image.acls) {
            session.mark_topics(|topic| {
                !topic_name(access, topic)
                    .is_ok_and(|name| name != WAL_METADATA_TOPIC && access.is_allowed(Read, Topic, name))
            });
        }
    });
}

/// Returns the response to a fetch with a replica ID, if its sender may not act as a replica.
pub(in crate::api) fn deny_replica_fetch(
    context: &ApiContext,
    request: &Request,
    view: &FetchView,
) -> Option<FetchResponseBody<'static>> {
    if apply(context, request, |access| access.authorize_cluster(ClusterAction))? {
        return None;
    }
    if view.private_field().is_some() {
        // Only the first request of a Sakia follower lists partitions, so their errors would not end its session.
        let error = ErrorCode::ClusterAuthorizationFailed;
        return Some(FetchResponseBody { error, ..FetchResponseBody::new(Vec::new()) });
    }
    let partitions = view.topics().flat_map(|entry| {
        let topic = SessionTopic::from(entry.topic);
        entry.partitions.iter().map(move |partition| ResponsePartition {
            topic: topic.clone(),
            partition: partition.index,
            data: FetchPartitionData::error(0, ErrorCode::TopicAuthorizationFailed),
        })
    });
    Some(FetchResponseBody::new(partitions.collect()))
}

fn topic_name<'a>(access: &'a RuleContext<'_>, topic: TopicRef<'a>) -> Result<&'a str, ErrorCode> {
    match topic {
        TopicRef::Name(name) => Ok(name),
        TopicRef::Id(id) => access.image.topic(&id).map(|topic| topic.name.as_str()).ok_or(ErrorCode::UnknownTopicId),
    }
}

/// Checks Read or Write on a topic. The two topics that refer to objects in the buckets have rules of their own.
fn authorize_topic(access: &RuleContext<'_>, operation: AclOperation, topic: TopicRef<'_>) -> Result<(), ErrorCode> {
    let name = topic_name(access, topic)?;
    let is_allowed = match (name, operation) {
        // A forged record of a remote segment could make brokers serve or delete the data of any topic.
        (TIER_METADATA_TOPIC, Write) | (WAL_METADATA_TOPIC, _) => access.authorize_cluster(ClusterAction),
        (TIER_METADATA_TOPIC, _) if access.has_cluster_permission(ClusterAction) => true,
        _ => access.authorize(operation, Topic, name),
    };
    if is_allowed { Ok(()) } else { Err(ErrorCode::TopicAuthorizationFailed) }
}
