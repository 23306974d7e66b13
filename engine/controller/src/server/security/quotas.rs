//! Handles AlterClientQuotas and DescribeClientQuotas (KIP-546).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use sakia_io::maybe_yield;
use sakia_metadata::Image;
use sakia_metadata::client_quota::{EntityName, QuotaChange, QuotaEntity, QuotaKind, QuotaValue};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, QuotaAlteration, QuotaAlterationResult, QuotaOperation,
    ResultEntity,
};
use sakia_protocol::messages::describe_client_quotas::{
    self, DescribeClientQuotasRequest, DescribeClientQuotasResponse, DescribedEntity, DescribedQuotas,
    QuotaFilterComponent,
};

use super::{check_change_count, check_name_length};
use crate::command::AlterClientQuotas;
use crate::server::{AdminContext, ApiError, duplicates, error_fields, invalid_request};

const ENTITY_TYPES: [&str; 3] = [QuotaEntity::USER, QuotaEntity::CLIENT_ID, QuotaEntity::IP];

// Kafka's match types.
const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

/// The largest byte rate, which is 2^63 because Kafka stores it in a `long`.
const BYTE_RATE_MAX: f64 = 9_223_372_036_854_775_808.0;

/// The largest fraction that an integral quota may have.
const FRACTION_MAX: f64 = 1e-6;

/// The name of each entity type in a request. The name of a default is `None`.
type Components = BTreeMap<String, Option<String>>;

/// The changes or the error of each entity in a request.
type Outcomes = BTreeMap<Components, Result<Vec<QuotaChange>, ApiError>>;

pub fn describe_client_quotas(body: DescribeClientQuotasRequest, image: &Image) -> DescribeClientQuotasResponse {
    if let Err(error) = check_filter(&body.components) {
        return error.response_to(body);
    }
    let matches = |entity: &QuotaEntity| {
        let has = |filter: &QuotaFilterComponent| {
            entity.components().any(|(entity_type, name)| {
                entity_type == filter.entity_type
                    && (filter.match_type == MATCH_ANY || name == filter.match_name.as_deref())
            })
        };
        body.components.iter().all(has) && (!body.strict || entity.components().count() == body.components.len())
    };
    let component = |(entity_type, name): (&str, Option<&str>)| DescribedEntity {
        entity_type: entity_type.to_owned(),
        entity_name: name.map(str::to_owned),
    };
    let value = |(kind, value): (&QuotaKind, &QuotaValue)| describe_client_quotas::QuotaValue {
        key: kind.key().to_owned(),
        value: value.get(),
    };
    let entries =
        image.client_quotas.iter().filter(|(entity, _)| matches(entity)).map(|(entity, values)| DescribedQuotas {
            entity: entity.components().map(component).collect(),
            values: values.iter().map(value).collect(),
        });
    DescribeClientQuotasResponse {
        error_message: Some(String::new()),
        entries: Some(entries.collect()),
        ..Default::default()
    }
}

fn check_filter(components: &[QuotaFilterComponent]) -> Result<(), ApiError> {
    let mut types = BTreeSet::new();
    for QuotaFilterComponent { entity_type, match_type, match_name } in components {
        if entity_type.is_empty() {
            return Err(invalid_request("Invalid empty entity type."));
        }
        if !types.insert(entity_type.as_str()) {
            let message = format!("Entity type {entity_type} cannot appear more than once in the filter.");
            return Err(invalid_request(message));
        }
        if !ENTITY_TYPES.contains(&entity_type.as_str()) {
            let message = format!("Unsupported entity type {entity_type}");
            return Err(ApiError::with_message(ErrorCode::UnsupportedVersion, message));
        }
        match (*match_type, match_name) {
            (MATCH_EXACT, Some(_)) | (MATCH_DEFAULT | MATCH_ANY, None) => {}
            (MATCH_EXACT, None) => return Err(invalid_request("An exact match needs a name.")),
            (MATCH_DEFAULT | MATCH_ANY, Some(_)) => return Err(invalid_request("Only an exact match takes a name.")),
            (other, _) => return Err(invalid_request(format!("Unknown match type {other}"))),
        }
    }
    if types.contains(QuotaEntity::IP) && types.len() > 1 {
        Err(invalid_request("A filter cannot combine an IP address with a user or a client ID."))
    } else {
        Ok(())
    }
}

pub(crate) async fn alter(
    context: &AdminContext<'_>,
    body: &AlterClientQuotasRequest,
) -> Result<AlterClientQuotasResponse, ApiError> {
    context.controller.ensure_active().await?;
    check_change_count(body.entries.iter().map(|entry| entry.ops.len().max(entry.entity.len() / 2).max(1)).sum())?;
    let outcomes = parse_alterations(&body.entries).await;
    let changes: Vec<_> = outcomes.values().flatten().flatten().cloned().collect();
    if !body.validate_only && !changes.is_empty() {
        let command = AlterClientQuotas { changes }.into();
        context.controller.dry_run(&command)?;
        for change in outcomes.values().flatten().flatten() {
            maybe_yield().await;
            audit(context, change);
        }
        context.controller.propose(command).await?;
    }
    let result = |(components, outcome): (Components, _)| {
        let (error_code, error_message) = error_fields(outcome);
        let component = |(entity_type, entity_name)| ResultEntity { entity_type, entity_name };
        QuotaAlterationResult { error_code, error_message, entity: components.into_iter().map(component).collect() }
    };
    Ok(AlterClientQuotasResponse { throttle_time_ms: 0, entries: outcomes.into_iter().map(result).collect() })
}

fn audit(context: &AdminContext<'_>, QuotaChange { entity, kind, value }: &QuotaChange) {
    let component = |(entity_type, name): (&str, Option<&str>)| match name {
        Some(name) => format!("{entity_type} {name}"),
        None => format!("the default {entity_type}"),
    };
    let key = kind.key();
    let entity = entity.components().map(component).collect::<Vec<_>>().join(" with ");
    match value {
        Some(value) => context.audit(format_args!("set quota {key}={} for {entity}", value.get())),
        None => context.audit(format_args!("removed quota {key} of {entity}")),
    }
}

async fn parse_alterations(alterations: &[QuotaAlteration]) -> Outcomes {
    let mut outcomes = Outcomes::new();
    for QuotaAlteration { entity, ops } in alterations {
        maybe_yield().await;
        let components: Components = entity.iter().map(|it| (it.entity_type.clone(), it.entity_name.clone())).collect();
        let outcome = if outcomes.contains_key(&components) {
            Err(invalid_request("The request alters this entity more than once."))
        } else {
            parse_entity(&components).and_then(|entity| parse_operations(&entity, ops))
        };
        outcomes.insert(components, outcome);
    }
    outcomes
}

fn parse_entity(components: &Components) -> Result<QuotaEntity, ApiError> {
    for (entity_type, name) in components {
        if !ENTITY_TYPES.contains(&entity_type.as_str()) {
            return Err(invalid_request(format!("Unhandled client quota entity type: {entity_type}")));
        }
        if name.as_deref() == Some("") {
            return Err(invalid_request(format!("Empty {entity_type} not supported")));
        }
        check_name_length(name.as_deref().unwrap_or_default())?;
    }
    let name_of = |entity_type: &str| {
        components.get(entity_type).map(|name| name.clone().map_or(EntityName::Default, EntityName::Exact))
    };
    match ENTITY_TYPES.map(name_of) {
        [None, None, None] => Err(invalid_request("Invalid empty client quota entity")),
        [Some(user), None, None] => Ok(QuotaEntity::User(user)),
        [None, Some(client_id), None] => Ok(QuotaEntity::ClientId(client_id)),
        [Some(user), Some(client_id), None] => Ok(QuotaEntity::UserAndClientId(user, client_id)),
        [None, None, Some(EntityName::Exact(name))] if name.parse::<IpAddr>().is_err() => {
            Err(invalid_request(format!("{name} is not a valid IP address. Host names are not resolved.")))
        }
        [None, None, Some(address)] => Ok(QuotaEntity::Ip(address)),
        [_, _, Some(_)] => Err(invalid_request("An entity cannot combine an IP address with a user or a client ID.")),
    }
}

fn parse_operations(entity: &QuotaEntity, operations: &[QuotaOperation]) -> Result<Vec<QuotaChange>, ApiError> {
    if let Some(key) = duplicates(operations.iter().map(|operation| &operation.key)).first() {
        return Err(invalid_request(format!("Duplicate quota key {key}")));
    }
    let applies = |kind: &QuotaKind| (*kind == QuotaKind::ConnectionRate) == matches!(entity, QuotaEntity::Ip(_));
    let mut changes = Vec::with_capacity(operations.len());
    for QuotaOperation { key, value, remove } in operations {
        let (kind, value) = match QuotaKind::from_key(key).filter(applies) {
            Some(kind) if *remove => (kind, None),
            Some(kind) => (kind, Some(parse_value(kind, *value)?)),
            // As in Kafka, removing a quota that cannot exist succeeds.
            None if *remove => continue,
            None => return Err(invalid_request(format!("Invalid configuration key {key}"))),
        };
        changes.push(QuotaChange { entity: entity.clone(), kind, value });
    }
    Ok(changes)
}

fn parse_value(kind: QuotaKind, value: f64) -> Result<QuotaValue, ApiError> {
    let key = kind.key();
    let integral_max = match kind {
        QuotaKind::Produce | QuotaKind::Fetch | QuotaKind::RemoteFetch => Some(BYTE_RATE_MAX),
        QuotaKind::ConnectionRate => Some(f64::from(i32::MAX)),
        QuotaKind::RequestTime | QuotaKind::ControllerMutations => None,
    };
    let message = match (QuotaValue::new(value), integral_max) {
        _ if value <= 0.0 => format!("Quota {key} must be greater than 0"),
        (_, Some(max)) if value > max => format!("Proposed value for {key} is too large."),
        (_, Some(_)) if value.fract() > FRACTION_MAX => format!("{key} cannot be a fractional value."),
        (None, _) => format!("Quota {key} must be a finite number."),
        (Some(value), _) => return Ok(value),
    };
    Err(invalid_request(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_positive_finite_values_are_accepted() {
        for kind in QuotaKind::ALL {
            for value in [0.0, -1.0, f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
                assert!(parse_value(kind, value).is_err(), "{kind:?} {value}");
            }
            let is_fractional = matches!(kind, QuotaKind::RequestTime | QuotaKind::ControllerMutations);
            assert_eq!(parse_value(kind, 1.5).is_ok(), is_fractional, "{kind:?}");
            assert_eq!(parse_value(kind, 3e9).is_ok(), kind != QuotaKind::ConnectionRate, "{kind:?}");
        }
    }

    #[test]
    fn connection_rate_applies_only_to_addresses() {
        let user = QuotaEntity::User(EntityName::Default);
        let address = QuotaEntity::Ip(EntityName::Default);
        for kind in QuotaKind::ALL {
            let set = [QuotaOperation { key: kind.key().to_owned(), value: 1.0, remove: false }];
            assert_eq!(parse_operations(&address, &set).is_ok(), kind == QuotaKind::ConnectionRate);
            assert_eq!(parse_operations(&user, &set).is_ok(), kind != QuotaKind::ConnectionRate);
        }
    }
}
