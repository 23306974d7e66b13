//! The feature `sakia.version`: what a cluster writes at each level, and what changes when one is finalized.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::path::Path;
use std::time::Duration;

use sakia_controller::Proposal;
use sakia_controller::apply::decide_proposal;
use sakia_controller::server::METADATA_LOG_DIR;
use sakia_io::sim::Crash;
use sakia_io::{fs, sleep};
use sakia_metadata::Image;
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{MetadataIndex, Uuid};
use sakia_protocol::messages::alter_client_quotas::AlterClientQuotasRequest;
use sakia_protocol::messages::api_versions::ApiVersionsRequest;
use sakia_protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use sakia_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use sakia_protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};

use crate::client::KafkaClient;
use crate::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::scenario::{self, Scenario, Simulation};
use crate::security_admin::default_user_quota;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The version of each command kind from 1 that a release at level 1 decodes. These lists must never change.
const LEVEL_1_COMMANDS: [u16; 21] = [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 2, 1, 1, 1, 1, 2, 1, 1, 1, 1];
const LEVEL_1_EVENTS: [u16; 13] = [1; 13];

/// The CBOR encoding of the membership that a release at level 1 writes for the voters 9, 10 and 11.
const LEVEL_1_MEMBERSHIP: &[u8] =
    b"\xa2\x67configs\x81\x83\x09\x0a\x0b\x65nodes\xa3\x09\xa1\x64addr\x60\x0a\xa1\x64addr\x60\x0b\xa1\x64addr\x60";

fn at_level_1(mut spec: ClusterSpec) -> ClusterSpec {
    spec.configs.push(("initial.sakia.version", "1".to_owned()));
    ClusterSpec { controllers: 3, ..spec }
}

/// Returns the index, payload kind and payload of each entry in a controller's log. See docs/design/formats.md.
fn log_entries(cluster: &Cluster) -> Vec<(usize, u8, Vec<u8>)> {
    let read = async {
        let (dir, mut segments) = (Path::new(LOG_DIR).join(METADATA_LOG_DIR), Vec::new());
        for entry in fs::list_dir(&dir).await.unwrap().iter().filter(|entry| entry.name.ends_with(".log")) {
            segments.push(fs::read_file(&dir.join(&entry.name)).await.unwrap());
        }
        segments
    };
    let mut entries: Vec<(usize, u8, Vec<u8>)> = Vec::new();
    for segment in cluster.world.block_on(&cluster.controllers[0].machine, TIMEOUT, read).unwrap() {
        let mut position = 0;
        while let Some(header) = segment.get(position..position + 8) {
            let len = usize::try_from(u32::from_be_bytes(header[..4].try_into().unwrap())).unwrap();
            if len == 0 || 4096 - position % 4096 < 8 {
                position = (position + 1).next_multiple_of(4096);
                continue;
            }
            let record = &segment[position + 8..][..len];
            match record[0] {
                3 => {
                    let index = usize::try_from(u64::from_be_bytes(record[9..17].try_into().unwrap())).unwrap();
                    entries.truncate(index);
                    entries.push((index, record[17], record[18..].to_vec()));
                }
                7 => break,
                _ => {}
            }
            position += 8 + len;
        }
    }
    entries
}

#[test]
fn cluster_at_level_1_writes_only_what_the_previous_release_reads() {
    let mut scenario = Scenario::generate(&mut sakia_io::sim::Random::seeded(1));
    scenario.spec = at_level_1(scenario.spec);
    let run = scenario::run_and_keep_cluster(1, &scenario, Simulation::start_load);
    let is_in = |table: &[u16], kind: u16, version| table.get(usize::from(kind) - 1) == Some(&version);
    let mut image = Image::default();
    for (index, payload_kind, payload) in log_entries(&run.cluster) {
        let index = MetadataIndex::new(index.try_into().unwrap());
        if payload_kind == 2 {
            assert_eq!(payload, LEVEL_1_MEMBERSHIP);
        } else if payload_kind == 1 {
            let proposal = Proposal::decode(&payload).unwrap();
            assert!(is_in(&LEVEL_1_COMMANDS, proposal.command.kind(), proposal.command.version()), "{proposal:?}");
            for event in decide_proposal(&image, index, &proposal).map(|decision| decision.events).unwrap_or_default() {
                assert!(is_in(&LEVEL_1_EVENTS, event.kind(), event.version()), "{event:?}");
                image.apply(index, &event);
            }
            assert!(image.partitions().all(|(_, partition)| partition.reassignment.is_none()));
        }
    }
    assert!(image.topics().len() >= scenario.topics.len(), "the log was not read to its end");
    let encoded = image.encode();
    assert_eq!(encoded[..6], *b"SKIM\0\x01");
    assert_eq!(Image::decode(&encoded).unwrap(), image, "the image has state that level 1 cannot store");
}

#[test]
fn cluster_at_level_2_writes_nothing_of_level_3_until_it_is_finalized() {
    let configs = [("initial.sakia.version", "2"), ("initial.scram.users", "SCRAM-SHA-256=[name=admin,password=p]")];
    let configs = configs.map(|(name, value)| (name, value.to_owned())).into();
    let cluster = Cluster::started(3, &ClusterSpec { configs, ..ClusterSpec::default() });
    let users = || call(&cluster, DescribeUserScramCredentialsRequest { users: None }, 0).results.len();
    let set_quota = || {
        let request = AlterClientQuotasRequest { entries: vec![default_user_quota()], validate_only: false };
        ErrorCode::from_wire(call(&cluster, request, 1).entries[0].error_code)
    };
    assert_eq!((levels(&cluster).0, users(), set_quota()), ([2, 1], 0, ErrorCode::UnsupportedVersion));
    let proposals = log_entries(&cluster).into_iter().filter(|(_, payload_kind, _)| *payload_kind == 1);
    let kinds: Vec<_> = proposals.map(|(.., payload)| Proposal::decode(&payload).unwrap().command.kind()).collect();
    assert!(!kinds.is_empty() && kinds.iter().all(|kind| *kind <= 40), "{kinds:?}");

    assert_eq!(set_level(&cluster, 3, 1, false), ErrorCode::None);
    assert_eq!((levels(&cluster).0, users(), set_quota()), ([3, 1], 1, ErrorCode::None));
}

fn call<R: Request + 'static>(cluster: &Cluster, request: R, version: i16) -> R::Response {
    let kafka = KafkaClient::new("operator", &cluster.hosts());
    let call = async move {
        let response = kafka.any_peer().call(&request, version, TIMEOUT).await.unwrap();
        // This lets the brokers apply any change.
        sleep(Duration::from_millis(100)).await;
        response
    };
    cluster.world.block_on(&cluster.client_machine, TIMEOUT, call).unwrap()
}

fn set_level(cluster: &Cluster, max_version_level: i16, upgrade_type: i8, validate_only: bool) -> ErrorCode {
    let feature = "sakia.version".to_owned();
    let update = FeatureUpdateKey { feature, max_version_level, upgrade_type, allow_downgrade: false };
    let request = UpdateFeaturesRequest { timeout_ms: 10_000, feature_updates: vec![update], validate_only };
    ErrorCode::from_wire(call(cluster, request, 2).error_code)
}

/// Returns the finalized levels of `sakia.version` and `kraft.version`, and their epoch.
fn levels(cluster: &Cluster) -> ([i16; 2], i64) {
    let (client_software_name, client_software_version) = ("test".to_owned(), "1".to_owned());
    let response = call(cluster, ApiVersionsRequest { client_software_name, client_software_version }, 4);
    let level =
        |name| response.finalized_features.iter().find(|it| it.name == name).map_or(0, |it| it.max_version_level);
    (["sakia.version", "kraft.version"].map(level), response.finalized_features_epoch)
}

#[test]
fn level_2_is_finalized_only_with_every_voter_and_never_undone() {
    let mut cluster = Cluster::started(2, &at_level_1(ClusterSpec::default()));
    let remove_unknown_voter = |cluster: &Cluster| {
        let voter_directory_id = Uuid::from_bytes([1; 16]);
        let request = RemoveRaftVoterRequest { cluster_id: None, voter_id: 77, voter_directory_id };
        ErrorCode::from_wire(call(cluster, request, 0).error_code)
    };
    assert_eq!(remove_unknown_voter(&cluster), ErrorCode::UnsupportedVersion);
    cluster.crash_controller(2, Crash::Kill);
    cluster.world.run_for(Duration::from_secs(3));
    assert_eq!(set_level(&cluster, 2, 1, false), ErrorCode::InvalidUpdateVersion);
    cluster.start_controller(2);
    cluster.world.run_for(Duration::from_secs(1));
    assert_eq!(set_level(&cluster, 2, 1, true), ErrorCode::None);
    let (before, epoch_before) = levels(&cluster);
    assert_eq!(set_level(&cluster, 2, 1, false), ErrorCode::None);
    assert_eq!(set_level(&cluster, 1, 3, false), ErrorCode::InvalidUpdateVersion);
    let (after, epoch_after) = levels(&cluster);
    assert_eq!((before, after), ([1, 0], [2, 1]));
    assert!(epoch_after > epoch_before);
    assert_eq!(remove_unknown_voter(&cluster), ErrorCode::VoterNotFound);
}
