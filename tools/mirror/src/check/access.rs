//! Compares the ACLs, the SCRAM users and the quotas.

use std::collections::{BTreeMap, BTreeSet};

use sakia_admin::command::{command, comment, create_acl, delete_acl, with_operand};
use sakia_client::{Client, ClientError, ClientQuotaEntity, ClusterClient};
use sakia_metadata::acl::{AclBinding, AclOperation, Acls, Permission, ResourceType, WILDCARD};

use super::{Findings, RUN_COMMANDS, Risk, Survey};
use crate::acls::{AclComparison, covers_any, describe_acls, is_needed, own_topics, restricts};
use crate::position::CopyError;
use crate::{Clusters, fence};

const ALLOW_EVERYONE: &str = "allow.everyone.if.no.acl.found";

const ADDITIONAL_DENIALS: &str = "additional-denials";
const MISSING_ACLS: &str = "missing-acls";
const SOURCE_FENCES: &str = "source-fences";
const TARGET_FENCES: &str = "target-fences";
const TARGET_AUTHORIZER: &str = "target-authorizer";

/// The IDs of the findings that deny clients what they could do before.
pub(super) const LOCKOUTS: [&str; 6] =
    [ALLOW_EVERYONE, ADDITIONAL_DENIALS, MISSING_ACLS, SOURCE_FENCES, TARGET_FENCES, TARGET_AUTHORIZER];

/// With `copies_acls`, the ACLs that a mirror is going to copy are not reported.
pub(super) fn check_acls(
    clusters: &mut Clusters,
    survey: &Survey,
    copies_acls: bool,
    findings: &mut Findings,
) -> Result<(), CopyError> {
    let source = describe_acls(&mut clusters.source).map_err(|error| CopyError::at_source(&error))?;
    let at_target = |error| CopyError::at_target(&error);
    let target = describe_acls(&mut clusters.target);
    let topics: BTreeSet<String> = survey.topics.keys().cloned().collect();
    check_fences(source.as_ref(), target.as_ref().ok().and_then(Option::as_ref), &topics, findings);
    let Some(source) = source.map(fence::without_fences) else {
        if !matches!(target, Ok(None)) {
            let message =
                "The target has an authorizer and the source has none, so the clients of these topics need ACLs";
            findings.add(TARGET_AUTHORIZER, Risk::Differs, message, "Create them with `sakia acl create`.", topics);
        }
        return Ok(());
    };
    let Some(target) = target.map_err(at_target)? else {
        let message = "The source has an authorizer and the target has none, so every client may use these topics";
        let fix = "Set authorizer.class.name and super.users in server.properties on all nodes.";
        findings.add("authorizer", Risk::WidensAccess, message, fix, topics);
        return Ok(());
    };
    let is_target_open = allows_everyone(&mut clusters.target).map_err(at_target)? == Some(true);
    let is_source_open = allows_everyone(&mut clusters.source).ok().flatten();
    if !is_target_open && is_source_open != Some(false) {
        report_open_source(&source, &topics, is_source_open.is_some(), findings);
    }
    if is_target_open && is_source_open != Some(true) {
        let message = "The target lets every client use a resource that has no ACL, and the source may not";
        let fix = format!("Set {ALLOW_EVERYONE}=false in server.properties on all nodes.");
        findings.add(ALLOW_EVERYONE, Risk::WidensAccess, message, &fix, ["all brokers"]);
    }

    let own_topics = &own_topics(&mut clusters.target, &survey.targets, &survey.source).map_err(at_target)? - &topics;
    let comparison = AclComparison::new(&source, &target, &topics, &own_topics);
    let planned = if copies_acls { comparison.to_create() } else { Acls::new() };
    check_missing_acls(&comparison, &planned, is_target_open, findings);
    check_additional_acls(&comparison, findings);
    Ok(())
}

/// Lists what clients may be using without an ACL, which the target denies.
fn report_open_source(source: &Acls, topics: &BTreeSet<String>, is_certain: bool, findings: &mut Findings) {
    let claim = if is_certain { "The source lets" } else { "The source hides this setting, so it may let" };
    let message = format!("{claim} every client use a resource that has no ACL, and the target will deny them");
    let fix = "Create ACLs for their clients in the target with `sakia acl create`.";
    let topic_acls = Vec::from_iter(source.iter().filter(|acl| acl.resource_type == ResourceType::Topic));
    let open = topics.iter().filter(|topic| !topic_acls.iter().any(|acl| acl.matches_name(topic)));
    let items = open.map(String::as_str).chain(["all groups and transactional IDs without an ACL"]);
    findings.add(ALLOW_EVERYONE, Risk::Differs, &message, fix, items);
}

/// Lists the ACLs that only the source has, apart from the `planned` ones, which a mirror is going to copy.
fn check_missing_acls(comparison: &AclComparison<'_>, planned: &Acls, is_target_open: bool, findings: &mut Findings) {
    let &AclComparison { source, target, topics, .. } = comparison;
    let allowing = || target.iter().chain(planned);
    let is_risk = |acl: &&AclBinding| is_target_open || allowing().any(|allowed| restricts(acl, allowed));
    let missing = comparison.missing().filter(|acl| !planned.contains(acl));
    let (denials, others): (Vec<_>, Vec<_>) = missing.partition(is_risk);
    let message = "The target does not have these ACLs, which restrict access in the source";
    findings.add(
        "missing-denials",
        Risk::WidensAccess,
        message,
        RUN_COMMANDS,
        commands(denials, comparison, create_acl, findings),
    );

    let is_administrative = |acl: &&AclBinding| {
        !matches!(acl.resource_type, ResourceType::Topic | ResourceType::Group | ResourceType::TransactionalId)
            && !is_needed(acl, topics)
    };
    let others = others.into_iter().chain(source.difference(target).filter(is_administrative));
    let message = "These ACLs are not copied. They concern the cluster, or promoted topics and their clients";
    findings.add(
        MISSING_ACLS,
        Risk::Differs,
        message,
        RUN_COMMANDS,
        commands(others, comparison, create_acl, findings),
    );
}

fn check_fences(source: Option<&Acls>, target: Option<&Acls>, topics: &BTreeSet<String>, findings: &mut Findings) {
    let fenced = |acls: Option<&Acls>| &acls.map(fence::fenced_topics).unwrap_or_default() & topics;
    let message = "A promotion has fenced these topics in the source, and has not finished";
    let fix = "Promote them, or let their producers continue with `sakia mirror unfence`.";
    findings.add(SOURCE_FENCES, Risk::Differs, message, fix, fenced(source));
    let message = "An earlier migration has fenced these topics in the target, so their producers will be denied";
    let fix = "Run `sakia mirror unfence` with the target as its --source.";
    findings.add(TARGET_FENCES, Risk::Differs, message, fix, fenced(target));
}

/// Lists the ACLs that only the target has for the topics, or for any groups and transactional IDs.
fn check_additional_acls(comparison: &AclComparison<'_>, findings: &mut Findings) {
    let &AclComparison { source, target, topics, .. } = comparison;
    // A principal that may alter the cluster, such as the mirror's own, can give itself any ACL.
    let is_unrestricted =
        |acl: &AclBinding| !target.iter().any(|denial| covers_alter(denial) && restricts(denial, acl));
    let administrators = Vec::from_iter(target.iter().filter(|acl| may_alter_cluster(acl) && is_unrestricted(acl)));
    let is_for_administrator = |acl: &AclBinding| {
        administrators.iter().any(|it| it.principal == acl.principal && (it.host == WILDCARD || it.host == acl.host))
    };
    let mut denials = Vec::new();
    let mut needed_denials = Vec::new();
    let mut allowing = Vec::new();
    let mut frozen = Vec::new();
    let target = fence::without_fences(target.clone());
    let additional = || target.difference(source);
    for acl in additional() {
        let is_for_clients = matches!(acl.resource_type, ResourceType::Group | ResourceType::TransactionalId);
        match acl.permission {
            _ if !is_for_clients && !covers_any(acl, topics) => {}
            Permission::Deny if additional().any(|it| restricts(acl, it) && !is_for_administrator(it)) => {
                needed_denials.push(acl);
            }
            Permission::Deny => denials.push(acl),
            Permission::Allow if is_for_administrator(acl) => {}
            Permission::Allow if is_for_clients && comparison.is_frozen(acl) => frozen.push(acl),
            Permission::Allow => allowing.push(acl),
        }
    }
    let [allowing, denials, needed, frozen] =
        [allowing, denials, needed_denials, frozen].map(|acls| commands(acls, comparison, delete_acl, findings));
    let message = "The target allows this, and the source does not";
    findings.add("additional-acls", Risk::WidensAccess, message, RUN_COMMANDS, allowing);
    let needed = needed.into_iter().map(|it| format!("# may widen access beyond the source: {it}"));
    let message = "The target denies this, and the source does not";
    findings.add(ADDITIONAL_DENIALS, Risk::Differs, message, RUN_COMMANDS, denials.into_iter().chain(needed));
    let message = "Only the target allows this, to possible clients of its own topics";
    findings.add("frozen-acls", Risk::Differs, message, RUN_COMMANDS, frozen);
}

/// Returns `None` if the key is set but its value is hidden, which is how Apache Kafka shows the keys of its plugins.
fn allows_everyone(cluster: &mut ClusterClient) -> Result<Option<bool>, ClientError> {
    let configs = cluster.on_each_broker(|id, client| client.broker_configs_with_hidden(id, &[ALLOW_EVERYONE]))?;
    let Some(configs) = configs.into_values().reduce(Result::or).transpose()? else { return Ok(None) };
    Ok(match configs.get(ALLOW_EVERYONE) {
        Some(value) => value.as_ref().map(|value| value.eq_ignore_ascii_case("true")),
        None => Some(false),
    })
}

fn may_alter_cluster(acl: &AclBinding) -> bool {
    (acl.resource_type, acl.permission) == (ResourceType::Cluster, Permission::Allow) && covers_alter(acl)
}

fn covers_alter(acl: &AclBinding) -> bool {
    matches!(acl.operation, AclOperation::Alter | AclOperation::All)
}

/// A command that would also affect the target's own topics, their clients or its administrators becomes a comment.
fn commands<'a>(
    acls: impl IntoIterator<Item = &'a AclBinding>,
    comparison: &AclComparison<'_>,
    command: fn(&AclBinding) -> Option<String>,
    findings: &Findings,
) -> Vec<String> {
    let describe = |acl| match command(acl).map(|command| findings.for_target(&command)) {
        Some(command) if comparison.is_frozen(acl) => format!("# also affects clients of the target: {command}"),
        Some(command) => command,
        None => comment("no command for", &format!("{acl:?}")),
    };
    acls.into_iter().map(describe).collect()
}

pub(super) fn check_users(clusters: &mut Clusters, findings: &mut Findings) -> Result<(), CopyError> {
    let originals = clusters.source.on_any_broker(Client::scram_users);
    let copies = clusters.target.on_any_broker(Client::scram_users).map_err(|error| CopyError::at_target(&error))?;
    let missing = if_supported(originals)?.into_iter().filter(|(user, mechanisms)| {
        copies.get(user).is_none_or(|copied| mechanisms.keys().any(|mechanism| !copied.contains_key(mechanism)))
    });
    let commands =
        Vec::from_iter(missing.map(|(user, _)| match with_operand(&["user", "create", "--replace"], &user) {
            Some(command) => findings.for_target(&command),
            None => comment("no command for the user", &user),
        }));
    let message = "These SCRAM users are not copied, because no cluster reveals passwords";
    findings.add("users", Risk::Differs, message, RUN_COMMANDS, commands);
    Ok(())
}

pub(super) fn check_quotas(clusters: &mut Clusters, findings: &mut Findings) -> Result<(), CopyError> {
    let originals = clusters.source.on_any_broker(Client::client_quotas);
    let copies = clusters.target.on_any_broker(Client::client_quotas).map_err(|error| CopyError::at_target(&error))?;
    let mut missing = if_supported(originals)?;
    missing.retain(|entity, quotas| {
        quotas.retain(|key, value| copies.get(entity).and_then(|copied| copied.get(key)) != Some(value));
        !quotas.is_empty()
    });
    let commands = Vec::from_iter(missing.iter().map(|(entity, quotas)| set_quotas(entity, quotas, findings)));
    findings.add("quotas", Risk::Differs, "These quotas are not copied", RUN_COMMANDS, commands);
    Ok(())
}

fn set_quotas(entity: &ClientQuotaEntity, quotas: &BTreeMap<String, f64>, findings: &Findings) -> String {
    let names = entity.iter().map(|(kind, name)| match name {
        Some(name) => format!("--{kind}={name}"),
        None => format!("--default-{kind}"),
    });
    let values = quotas.iter().map(|(key, value)| format!("--{}={value}", key.replace('_', "-")));
    let arguments = ["quota".to_owned(), "set".to_owned()].into_iter().chain(names).chain(values);
    match command(arguments) {
        Some(command) => findings.for_target(&command),
        None => comment("no command for", &format!("{entity:?}")),
    }
}

/// A source that does not know a request has nothing of that kind.
fn if_supported<T: Default>(result: Result<T, ClientError>) -> Result<T, CopyError> {
    match result {
        Err(ClientError::Unsupported { .. }) => Ok(T::default()),
        result => result.map_err(|error| CopyError::at_source(&error)),
    }
}
