//! Handles BrokerRegistration, which registers a broker process and assigns its broker epoch, and UnregisterBroker.

use std::collections::BTreeMap;

use sakia_metadata::Image;
use sakia_metadata::image::{FeatureRange, Listener, SecurityProtocol};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Uuid};
use sakia_protocol::messages::broker_registration::{BrokerRegistrationRequest, BrokerRegistrationResponse};
use sakia_protocol::messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};
use tracing::{error, info, warn};

use super::features::initialize_features;
use super::{AdminContext, ApiError, ConfigManager, InitialUsers, random_uuid};
use crate::command::{BeginIncarnation, RegisterBroker, RemoveBroker};
use crate::{CommandError, Controller, ProposeError};

pub(super) async fn register(
    controller: &Controller,
    configs: &ConfigManager,
    initial_users: &InitialUsers,
    body: BrokerRegistrationRequest,
) -> BrokerRegistrationResponse {
    let broker = body.broker_id;
    match try_register(controller, configs, initial_users, body).await {
        Ok(epoch) => BrokerRegistrationResponse { broker_epoch: epoch.get(), ..Default::default() },
        Err(ApiError { code, .. }) => {
            info!(broker, code = code.name(), "rejected broker registration");
            BrokerRegistrationResponse { error_code: code.code(), ..Default::default() }
        }
    }
}

async fn try_register(
    controller: &Controller,
    configs: &ConfigManager,
    initial_users: &InitialUsers,
    body: BrokerRegistrationRequest,
) -> Result<BrokerEpoch, ApiError> {
    let incarnation = body.metadata_incarnation;
    let index = MetadataIndex::from_wire(body.metadata_index);
    if index.is_some() {
        controller.forbid_founding("a broker has the log directories of an existing cluster");
    }
    controller.ensure_active().await?;
    let cluster_id = controller.image().cluster_id.clone();
    if !body.cluster_id.is_empty() && body.cluster_id != cluster_id {
        warn!(
            broker = body.broker_id,
            broker_cluster_id = body.cluster_id,
            cluster_id,
            "broker belongs to another cluster"
        );
        return Err(ErrorCode::InconsistentClusterId.into());
    }
    let command = command(body)?;
    if index.is_some() && is_from_unrelated_log(&controller.image(), command.broker, incarnation) {
        error!(
            broker = %command.broker,
            "the broker has followed another metadata log with this cluster ID. If this controller started without \
             its volume, mount it and restart. To let the broker join anyway, delete its metadata-seen files"
        );
        return Err(ErrorCode::InconsistentClusterId.into());
    }
    let is_outdated = |seen: &MetadataIndex| is_outdated_image(&controller.image(), incarnation, *seen);
    if index.is_some_and(|seen| is_outdated(&seen)) && !controller.verify_leadership().await {
        // Another controller has become the leader, and this one has not noticed yet.
        return Err(ErrorCode::NotController.into());
    }
    if let Some(seen) = index.filter(is_outdated) {
        begin_incarnation(controller, command.broker, seen).await?;
    }
    initialize_features(controller, configs.at_startup()).await?;
    initial_users.create(controller).await?;
    configs.publish_cluster_defaults().await?;
    let registered = controller.register(command).await;
    if let Err(ProposeError::Rejected(error @ CommandError::FormatLevelUnsupported { .. })) = &registered {
        warn!("{error}");
    }
    Ok(registered?)
}

/// As in Kafka, the broker may be running and may have replicas, which stay assigned to its ID.
pub(super) async fn unregister(
    context: &AdminContext<'_>,
    body: &UnregisterBrokerRequest,
) -> Result<UnregisterBrokerResponse, ApiError> {
    context.controller.ensure_active().await?;
    let id = body.broker_id;
    let unknown = || ApiError::with_message(ErrorCode::BrokerIdNotRegistered, format!("broker {id} is not registered"));
    let broker = BrokerId::from_wire(id).ok_or_else(unknown)?;
    context.audit(format_args!("requested the unregistration of broker {broker}"));
    context.controller.propose_if_valid(RemoveBroker { broker }).await?;
    info!(%broker, "unregistered broker");
    Ok(UnregisterBrokerResponse { throttle_time_ms: 0, error_code: 0, error_message: None })
}

/// Starts a new incarnation because a broker has seen entries that this metadata log does not contain (R13).
///
/// The log was restored from an older copy or lost its tail. The lost entries are unknown, so no identifier that
/// they may have assigned can be reused.
async fn begin_incarnation(controller: &Controller, broker: BrokerId, seen: MetadataIndex) -> Result<(), ProposeError> {
    let image = controller.image();
    if seen == MetadataIndex::LATER_HISTORY {
        info!(%broker, "beginning a new incarnation, because `sakia store claim` has passed a store to this history");
    } else {
        error!(
            %broker, %seen, index = %image.index,
            "the metadata log ends before an entry that a broker has seen, so it is an older copy. Later \
             topics and ISR changes are lost, but brokers keep all their partition directories. To recover \
             them, stop the controller and all brokers, and restore the newest copy of the metadata log"
        );
    }
    let command = BeginIncarnation { before: image.incarnation, incarnation: random_uuid() };
    match controller.propose(command).await {
        Ok(_) => Ok(()),
        // A concurrent registration has already started the new incarnation.
        Err(_) if controller.image().incarnation != image.incarnation => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns whether the metadata log is missing committed entries of its own incarnation.
fn is_outdated_image(image: &Image, incarnation: Uuid, seen: MetadataIndex) -> bool {
    incarnation == image.incarnation && seen > image.index
}

/// Returns whether a broker has seen metadata of a cluster that shares only its configured ID with this one.
fn is_from_unrelated_log(image: &Image, broker: BrokerId, incarnation: Uuid) -> bool {
    incarnation != image.incarnation && image.restore.is_none() && !image.brokers.contains_key(&broker)
}

fn command(body: BrokerRegistrationRequest) -> Result<RegisterBroker, ErrorCode> {
    let broker = BrokerId::from_wire(body.broker_id).ok_or(ErrorCode::InvalidRegistration)?;
    if body.is_migrating_zk_broker || body.incarnation_id.is_zero() || body.listeners.is_empty() {
        return Err(ErrorCode::InvalidRegistration);
    }
    let mut listeners = Vec::new();
    for listener in body.listeners {
        let protocol = SecurityProtocol::from_wire(listener.security_protocol).ok_or(ErrorCode::InvalidRegistration)?;
        listeners.push(Listener { name: listener.name, host: listener.host, port: listener.port, protocol });
    }
    let mut features = BTreeMap::new();
    for feature in body.features {
        let range = FeatureRange { min: feature.min_supported_version, max: feature.max_supported_version };
        if range.min > range.max || features.insert(feature.name, range).is_some() {
            return Err(ErrorCode::InvalidRegistration);
        }
    }
    Ok(RegisterBroker {
        broker,
        incarnation: body.incarnation_id,
        previous_broker_epoch: BrokerEpoch::from_wire(body.previous_broker_epoch),
        boot_id: body.boot_id.as_deref().and_then(parse_boot_id).unwrap_or(Uuid::ZERO),
        log_dirs: body.log_dirs,
        rack: body.rack,
        listeners,
        features,
    })
}

/// Parses a Linux boot ID, which consists of 32 hexadecimal digits separated by dashes.
fn parse_boot_id(text: &str) -> Option<Uuid> {
    let digits = text.replace('-', "");
    if digits.len() != 32 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u128::from_str_radix(&digits, 16).ok().map(|id| Uuid::from_bytes(id.to_be_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linux_boot_id_is_parsed() {
        let id = parse_boot_id("00112233-4455-6677-8899-aabbccddeeff").unwrap();
        assert_eq!(id.as_bytes()[..4], [0, 0x11, 0x22, 0x33]);
        assert_eq!(id.as_bytes()[15], 0xff);
        for bad in ["", "0011", "00112233-4455-6677-8899-aabbccddeeffaa", "zz112233-4455-6677-8899-aabbccddeeff", "001"]
        {
            assert_eq!(parse_boot_id(bad), None, "{bad}");
        }
    }

    #[test]
    fn log_that_ends_before_an_index_seen_by_a_broker_is_an_older_copy() {
        let mut image = Image::default();
        image.advance(MetadataIndex::new(50));
        image.incarnation = Uuid::from_bytes([1; 16]);
        assert!(is_outdated_image(&image, image.incarnation, MetadataIndex::new(51)));
        assert!(!is_outdated_image(&image, image.incarnation, MetadataIndex::new(50)));
        let other = Uuid::from_bytes([2; 16]);
        assert!(!is_outdated_image(&image, other, MetadataIndex::new(51)), "a new incarnation has already started");
    }

    #[test]
    fn registration_without_listeners_or_with_an_inverted_feature_range_is_rejected() {
        use sakia_protocol::messages::broker_registration as wire;
        let listener = wire::Listener { name: "PLAINTEXT".into(), host: "b1".into(), port: 9092, security_protocol: 0 };
        let good = BrokerRegistrationRequest {
            incarnation_id: Uuid::from_bytes([1; 16]),
            listeners: vec![listener],
            ..BrokerRegistrationRequest::default()
        };
        assert!(command(good.clone()).is_ok());
        assert!(command(BrokerRegistrationRequest { listeners: Vec::new(), ..good.clone() }).is_err());
        let feature = wire::Feature { name: "f".into(), min_supported_version: 2, max_supported_version: 1 };
        assert!(command(BrokerRegistrationRequest { features: vec![feature], ..good }).is_err());
    }
}
