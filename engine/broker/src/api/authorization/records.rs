//! The rules of Produce and Fetch. They work on the borrowed views, and allocate only for a denial.

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_metadata::acl::AclOperation::{self, ClusterAction, Read, Write};
use sakia_metadata::acl::ResourceType::{Topic, TransactionalId};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::produce_view::ProduceView;
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_replica::fetch_session::ConsumerSession;
use sakia_replica::pacing::pace;

use super::{RuleContext, apply};
use crate::api::ApiContext;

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
pub(in crate::api) async fn authorize_produce(
    context: &ApiContext,
    request: &Request,
    view: &ProduceView,
) -> DeniedTopics {
    let mut denied = DeniedTopics::default();
    if !context.access_control.is_enabled() {
        return denied;
    }
    let reject_transaction = || {
        let positions = 0..view.topics().len();
        DeniedTopics(positions.map(|position| (position, ErrorCode::TransactionalIdAuthorizationFailed)).collect())
    };
    if let Some(id) = view.transactional_id()
        && is_transactional(view).await
        && !context.authorize(request, Write, TransactionalId, id)
    {
        return reject_transaction();
    }
    for (position, topic) in view.topics().enumerate() {
        pace(position).await;
        if let Some(Err(error)) = apply(context, request, |access| authorize_topic(access, Write, topic.topic())) {
            denied.0.push((position, error));
        }
    }
    // The handler rejects a transactional batch without a transactional ID, but it does not read denied batches.
    if !denied.0.is_empty() && view.transactional_id().is_none() && is_transactional(view).await {
        return reject_transaction();
    }
    denied
}

/// Returns whether any batch of the request claims to be transactional.
pub(in crate::api) async fn is_transactional(view: &ProduceView) -> bool {
    for (position, partition) in view.topics().flat_map(|topic| topic.partitions()).enumerate() {
        pace(position).await;
        if BatchHeader::parse(partition.records_bytes()).is_ok_and(|header| header.attributes.is_transactional()) {
            return true;
        }
    }
    false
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
pub(in crate::api) async fn review_session(context: &ApiContext, request: &Request, session: &mut ConsumerSession) {
    if apply(context, request, |access| session.acls.has_changed(&access.image.acls)) != Some(true) {
        return;
    }
    let is_denied = |topic: TopicRef<'_>| {
        let is_allowed = apply(context, request, |access| {
            topic_name(access, topic)
                .is_ok_and(|name| name != WAL_METADATA_TOPIC && access.is_allowed(Read, Topic, name))
        });
        is_allowed == Some(false)
    };
    session.mark_topics(is_denied).await;
}

/// Checks whether the sender of a fetch with a replica ID may act as a replica.
pub(in crate::api) fn authorize_replica_fetch(context: &ApiContext, request: &Request) -> bool {
    apply(context, request, |access| access.authorize_cluster(ClusterAction)).unwrap_or(true)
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
