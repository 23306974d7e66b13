//! Lists everything of the source that will not arrive in the target, or will behave differently there.
//!
//! A check changes nothing. What it cannot read becomes a finding too, so an empty list means that all was compared.

mod access;
mod configs;
mod groups;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use sakia_admin::command::with_options;
use sakia_client::ClusterClient;
use sakia_config::MirrorState;
use sakia_protocol::messages::metadata::MetadataResponse;
use serde::Serialize;

use crate::late_writes::LateWriteDetector;
use crate::position::CopyError;
use crate::retention::protective_configs;
use crate::selection::is_broker_topic;
use crate::target::{TargetTopics, describe_topics, replication_factor, selected_topics, stored_topics};
use crate::{Clusters, MirrorError, MirrorScope, TopicOptions, TopicSelection};

/// The fix of a finding whose items are commands.
const RUN_COMMANDS: &str = "Review these commands for the target, and run them.";

/// What a difference can lead to. A promotion must accept all but the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Risk {
    Differs,
    WidensAccess,
    LosesRecords,
}

/// One difference between the clusters.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The name with which an operator accepts it. For a config, that is its key.
    pub id: String,
    pub risk: Risk,
    pub message: String,
    /// What to do about it. Commands are for the target.
    pub fix: String,
    /// The names of what it affects, or a command for each.
    pub items: Vec<String>,
}

struct Findings {
    list: Vec<Finding>,
    /// The options that select the target. Without them, a command could reach the source.
    target_options: Vec<String>,
}

impl Findings {
    fn new(target_options: &[String]) -> Self {
        Self { list: Vec::new(), target_options: target_options.to_vec() }
    }

    fn for_target(&self, command: &str) -> String {
        with_options(command, &self.target_options)
    }

    /// Adds a finding, unless it has no items.
    fn add(&mut self, id: &str, risk: Risk, message: &str, fix: &str, items: impl IntoIterator<Item: Display>) {
        let items = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
        if !items.is_empty() {
            self.list.push(Finding {
                id: id.to_owned(),
                risk,
                message: message.to_owned(),
                fix: fix.to_owned(),
                items,
            });
        }
    }

    /// Adds a finding if a part of the check has failed.
    fn add_failure(&mut self, subject: &str, risk: Risk, result: Result<(), CopyError>) {
        let id = format!("unchecked-{}", subject.to_lowercase().replace(' ', "-"));
        let fix = "Give this user Describe and DescribeConfigs on both clusters and on their topics and groups.";
        self.add(&id, risk, &format!("The {subject} could not be compared"), fix, result.err());
    }

    fn worst_first(mut self) -> Vec<Finding> {
        self.list.sort_by_key(|finding| std::cmp::Reverse(finding.risk));
        self.list
    }
}

/// The topics of the two clusters.
struct Survey {
    source: MetadataResponse,
    /// All topics of the target, whether or not they are selected.
    targets: TargetTopics,
    target_brokers: usize,
    /// The replication factor in the source of each selected topic that has a copy or will get one.
    topics: BTreeMap<String, usize>,
}

impl Survey {
    fn new(clusters: &mut Clusters, selection: &TopicSelection) -> Result<Self, CopyError> {
        let source = clusters.source.refresh(None).map_err(|error| CopyError::at_source(&error))?;
        let targets = describe_topics(&mut clusters.target, &TopicSelection::default());
        let targets = targets.map_err(|error| CopyError::at_target(&error))?;
        let target = clusters.target.refresh(Some(&[])).map_err(|error| CopyError::at_target(&error))?;
        let mut topics = BTreeMap::new();
        for (name, topic) in selected_topics(&source, selection) {
            if targets.get(name).is_none_or(|copy| copy.state != MirrorState::None) {
                topics.insert(name.to_owned(), replication_factor(topic));
            }
        }
        Ok(Self { source, targets, target_brokers: target.brokers.len(), topics })
    }
}

/// Compares the clusters as they will be once a mirror with this scope has caught up. The worst findings come first.
///
/// # Errors
/// Fails if a cluster is unreachable, or if its topics cannot be listed.
pub fn check(scope: &MirrorScope) -> Result<Vec<Finding>, MirrorError> {
    let clusters = &mut Clusters::connect(&scope.source, &scope.target, Duration::ZERO)?;
    let survey = Survey::new(clusters, &scope.topics)?;
    let mut findings = Findings::new(&scope.target_options);
    check_risks(clusters, &survey, &scope.topic_options, scope.copies_acls, &mut findings);
    let result = check_topics(clusters, &survey, &scope.topics, &mut findings);
    findings.add_failure("topics", Risk::Differs, result);
    let result = check_late_writes(clusters, &scope.topics, &mut findings);
    findings.add_failure("records", Risk::Differs, result);
    let result = configs::check_brokers(clusters, &mut findings);
    findings.add_failure("broker configs", Risk::Differs, result);
    let result = groups::check(clusters, &scope.groups, &mut findings);
    findings.add_failure("groups", Risk::Differs, result);
    let result = access::check_users(clusters, &mut findings);
    findings.add_failure("users", Risk::Differs, result);
    let result = access::check_quotas(clusters, &mut findings);
    findings.add_failure("quotas", Risk::Differs, result);
    Ok(findings.worst_first())
}

/// Returns the findings that a promotion of these topics must accept, and those that would lock their clients out.
pub(crate) fn check_promotion(clusters: &mut Clusters, topics: Vec<String>, target_options: &[String]) -> Vec<Finding> {
    let mut findings = Findings::new(target_options);
    match Survey::new(clusters, &TopicSelection { names: topics, ..TopicSelection::default() }) {
        Ok(survey) => check_risks(clusters, &survey, &TopicOptions::default(), false, &mut findings),
        Err(error) => findings.add_failure("topics", Risk::LosesRecords, Err(error)),
    }
    findings.list.retain(|finding| finding.risk != Risk::Differs || access::LOCKOUTS.contains(&finding.id.as_str()));
    findings.worst_first()
}

/// Lists the configs that a promotion will set on topics to protect them from the target's defaults.
pub(crate) fn check_protected(
    target: &mut ClusterClient,
    topics: &BTreeSet<String>,
    target_options: &[String],
) -> Vec<Finding> {
    let mut findings = Findings::new(target_options);
    let planned = protective_configs(target, topics);
    let result = planned.map(|planned| configs::report_protective_configs(&planned, &mut findings));
    findings.add_failure("topic configs", Risk::LosesRecords, result);
    findings.list
}

/// Runs the checks whose findings can keep a topic from being promoted.
fn check_risks(
    clusters: &mut Clusters,
    survey: &Survey,
    options: &TopicOptions,
    copies_acls: bool,
    findings: &mut Findings,
) {
    let result = configs::check_topics(clusters, survey, options, findings);
    findings.add_failure("topic configs", Risk::LosesRecords, result);
    configs::check_replication_factors(survey, options, findings);
    let result = access::check_acls(clusters, survey, copies_acls, findings);
    findings.add_failure("ACLs", Risk::WidensAccess, result);
}

/// Lists the topics of the source that get no copy.
fn check_topics(
    clusters: &mut Clusters,
    survey: &Survey,
    selection: &TopicSelection,
    findings: &mut Findings,
) -> Result<(), CopyError> {
    let described: BTreeSet<&str> = survey.source.topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
    let others = described.iter().filter(|name| !is_broker_topic(name) && !survey.topics.contains_key(**name));
    let (existing, absent): (Vec<&str>, Vec<&str>) = others.partition(|name| survey.targets.contains_key(**name));
    let (internal, unselected): (Vec<&str>, Vec<&str>) = absent.iter().partition(|name| selection.contains(name));
    let fix = "Select them in `sakia mirror run`, if you need them.";
    findings.add("unselected-topics", Risk::Differs, "These topics are not selected", fix, unselected);
    let message = "The source marks these topics as internal, so they are not copied";
    findings.add("internal-topics", Risk::Differs, message, "Replace the feature that uses them.", internal);
    let message = "These topics were promoted or created in the target, so they are not copied";
    let fix =
        "A promoted topic needs nothing. Any other can be mirrored only once the target has no topic of its name.";
    findings.add("existing-topics", Risk::Differs, message, fix, existing.iter().filter(|it| selection.contains(it)));

    let mut hidden = stored_topics(&mut clusters.source).map_err(|error| CopyError::at_source(&error))?;
    hidden.retain(|name| selection.contains(name) && !described.contains(name.as_str()));
    let message = "This user may not describe these topics of the source, so they are not copied";
    findings.add("hidden-topics", Risk::Differs, message, "Give it Read and DescribeConfigs on them.", hidden);
    Ok(())
}

fn check_late_writes(
    clusters: &mut Clusters,
    selection: &TopicSelection,
    findings: &mut Findings,
) -> Result<(), CopyError> {
    let message = "These partitions are not mirrored, and their last records are only in the source";
    let fix = "Move their producers, and read the records from the source with `sakia topic consume`.";
    let found = LateWriteDetector::default().find(clusters, selection);
    findings.add("late-writes", Risk::LosesRecords, message, fix, found.partitions);
    found.error.map_or(Ok(()), |error| Err(CopyError::Failed(error)))
}
