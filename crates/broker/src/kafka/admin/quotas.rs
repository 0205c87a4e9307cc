//! User and client quotas, as managed by `kafka-configs`.

use std::collections::BTreeSet;

use timberline_kafka::messages::{alter_client_quotas, describe_client_quotas};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{AlterQuotaRequest, ListQuotasRequest, Quota};

use crate::kafka::lists::change_each;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

const USER: &str = "user";
const CLIENT: &str = "client-id";
const PRODUCE: &str = "producer_byte_rate";
const CONSUME: &str = "consumer_byte_rate";
/// The request quota, as a percentage of one thread's time.
const REQUESTS: &str = "request_percentage";
const MICROS_PER_PERCENT: f64 = 10_000.0;
/// Entity match types: exact name or default. Any other value matches all entities.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;
/// The default entity, which Kafka represents by a null name.
const DEFAULT_ENTITY: &str = "*";

fn name(entity: Option<&String>) -> Option<String> {
    Some(entity.map_or_else(|| DEFAULT_ENTITY.to_owned(), Clone::clone))
}

fn kafka_entity_name(name: &str) -> Option<String> {
    (name != DEFAULT_ENTITY).then(|| name.to_owned())
}

fn matches_filter(quota: &Quota, request: &describe_client_quotas::Request) -> bool {
    let parts = [(USER, &quota.user), (CLIENT, &quota.client_id)];
    let named = request.components.iter().all(|wanted| {
        let part = parts.iter().find(|(kind, _)| *kind == wanted.entity_type);
        let Some((_, Some(is))) = part else {
            return false;
        };
        match wanted.match_type {
            EXACT => wanted.match_name.as_ref() == Some(is),
            DEFAULT => is == DEFAULT_ENTITY,
            _ => true,
        }
    });
    let count = parts.iter().filter(|(_, part)| part.is_some()).count();
    named && (!request.strict || count == request.components.len())
}

pub(in crate::kafka) async fn describe(
    client: &Client,
    request: describe_client_quotas::Request,
    _: i16,
) -> HandlerResult<describe_client_quotas::Response> {
    use describe_client_quotas::{EntityData, EntryData, Response, ValueData};
    let mut response = Response::default();
    let quotas = match client.session.call(ListQuotasRequest {}).await {
        Ok(known) => known.quotas,
        Err(cause) => {
            (response.error_code, response.error_message) = error::code_and_message(&cause);
            return Ok(response);
        }
    };
    let entries = quotas
        .into_iter()
        .filter(|quota| matches_filter(quota, &request));
    let entries = entries.map(|quota| {
        let parts = [(USER, &quota.user), (CLIENT, &quota.client_id)];
        let entity = parts.iter().filter_map(|(kind, name)| {
            Some(EntityData {
                entity_type: (*kind).to_owned(),
                entity_name: kafka_entity_name(name.as_ref()?),
            })
        });
        let values = [
            (PRODUCE, quota.produce_bytes.map(|rate| rate as f64)),
            (CONSUME, quota.consume_bytes.map(|rate| rate as f64)),
            (
                REQUESTS,
                quota
                    .request_micros
                    .map(|micros| micros as f64 / MICROS_PER_PERCENT),
            ),
        ];
        let values = values.into_iter().filter_map(|(key, rate)| {
            Some(ValueData {
                key: key.to_owned(),
                value: rate?,
            })
        });
        EntryData {
            entity: entity.collect(),
            values: values.collect(),
        }
    });
    response.entries = Some(entries.collect());
    Ok(response)
}

async fn change(
    client: &Client,
    entry: &alter_client_quotas::EntryData,
    validate_only: bool,
) -> Result<(), ApiError> {
    let mut quota = Quota::default();
    for part in &entry.entity {
        match part.entity_type.as_str() {
            USER => quota.user = name(part.entity_name.as_ref()),
            CLIENT => quota.client_id = name(part.entity_name.as_ref()),
            other => {
                let cause = format!("quotas apply to users and client IDs, not to `{other}`");
                return Err(ApiError::new(Reason::NotSupported, cause));
            }
        }
    }
    let known = client.session.call(ListQuotasRequest {}).await?.quotas;
    let mut known = known.into_iter();
    let same = |one: &Quota| (&one.user, &one.client_id) == (&quota.user, &quota.client_id);
    if let Some(known) = known.find(same) {
        quota = known;
    }
    for op in &entry.ops {
        let (field, unit) = match op.key.as_str() {
            PRODUCE => (&mut quota.produce_bytes, 1.0),
            CONSUME => (&mut quota.consume_bytes, 1.0),
            REQUESTS => (&mut quota.request_micros, MICROS_PER_PERCENT),
            other => {
                let cause = format!("the quota `{other}` is not supported");
                return Err(ApiError::new(Reason::NotSupported, cause));
            }
        };
        *field = match op.remove {
            true => None,
            // NaN becomes 0, which is rejected.
            false => Some((op.value * unit).max(0.0) as u64),
        };
    }
    if validate_only {
        return Ok(());
    }
    let request = AlterQuotaRequest {
        quota: Some(quota),
        // Kafka accepts quotas for users that cannot log in.
        prepare: true,
        ..AlterQuotaRequest::default()
    };
    client.session.call(request).await.map(drop)
}

pub(in crate::kafka) async fn alter(
    client: &Client,
    request: alter_client_quotas::Request,
    _: i16,
) -> HandlerResult<alter_client_quotas::Response> {
    let mut response = alter_client_quotas::Response::default();
    let target = |entry: &alter_client_quotas::EntryData| {
        BTreeSet::from_iter(
            entry
                .entity
                .iter()
                .map(|part| (part.entity_type.clone(), part.entity_name.clone())),
        )
    };
    let results = change_each(request.entries, target, |entry| async move {
        let changed = change(client, &entry, request.validate_only).await;
        let (error_code, error_message) = changed
            .err()
            .map_or((0, None), |cause| error::code_and_message(&cause));
        alter_client_quotas::EntryResult {
            error_code,
            error_message,
            entity: entry.entity,
        }
    });
    response.entries = results.await;
    Ok(response)
}
