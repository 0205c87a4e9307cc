//! Writes records, optionally with schemas or delays.

use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};
use timberline_proto::error::ApiError;
use timberline_proto::v1::{CallRegistryRequest, DescribeTopicRequest, ProduceOnceResult};
use timberline_service::config::{AvroEncoding, Setting};
use timberline_service::{Operation, OutgoingRecord, Resource, SchemaEncoder};
use timberline_state::delays::time::DELIVER_AT;

use super::input::{Format, Input, Parsed};
use super::limits::retrying;
use super::response::{Reply, Result, code_of, deciding, invalid, with_code};
use super::time::delivery_ms;
use super::{Call, named};

const PARTS: [&str; 2] = ["key", "value"];
/// A larger body is not parsed on a network thread.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The response for more records is not serialized on a network thread.
const INLINE_RECORDS_MAX: usize = 2048;
/// Defaults can make encoded records much larger than their JSON.
const ENCODED_BYTES_MAX: usize = 16 << 20;
/// The memory for a record and its result, and for a header, besides their bytes.
const RECORD_BYTES: usize = 768;
const HEADER_BYTES: usize = 192;

#[derive(Serialize)]
struct Written<'a> {
    partition: i32,
    offset: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_at: Option<i64>,
    error_code: Option<u32>,
    error: Option<&'a str>,
}

#[derive(Serialize)]
struct Results<'a> {
    offsets: Vec<Written<'a>>,
    key_schema_id: Option<i32>,
    value_schema_id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error_code: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

pub(super) async fn produce(call: &Call<'_>, topic: &str, partition: Option<i32>) -> Result<Reply> {
    let Call {
        session,
        query,
        limits,
        body,
        ..
    } = call;
    query.allow_only(&["delay", "deliver_at", "avro_encoding"])?;
    let encoding = (query.text("avro_encoding").map(AvroEncoding::from_text))
        .transpose()
        .map_err(|problem| invalid(format!("avro_encoding: {problem}")))?
        .or(call.default_avro_encoding);
    session.allow(Operation::Write, Resource::Topic(topic))?;
    let (format, agreed) = (
        Format::of(&call.media_type)?,
        session.stable_range_ms().ok(),
    );
    let (passed_ms, now_ms) = match &agreed {
        Some(range) => (*range.start(), *range.end()),
        None => (session.now_ms(), session.now_ms()),
    };
    let delivery_ms =
        delivery_ms(query.text("delay"), query.text("deliver_at"), now_ms).map_err(invalid)?;
    let input = Input {
        body: body.clone(),
        format,
        partition,
        delivery_ms,
        now_ms,
        passed_ms,
    };
    let Parsed {
        mut records,
        times,
        schemas,
    } = match body.len() <= INLINE_BYTES_MAX {
        true => input.parse()?,
        false => call.compute(move || input.parse()).await?,
    };
    let has_time = |at: &OutgoingRecord| {
        at.record
            .headers
            .iter()
            .any(|header| header.key == DELIVER_AT)
    };
    if agreed.is_none() && records.iter().any(has_time) {
        // A new broker needs a moment. The times must then be computed again.
        drop((records, times));
        retrying(|| async { session.stable_range_ms() }).await?;
        return Box::pin(produce(call, topic, partition)).await;
    }
    let (mut _memory, mut ids) = (limits.reserve(memory_of(&records))?, [None; 2]);
    let mut warnings = Vec::new();
    if let Format::Schema(kind) = format {
        let mut encoders = [None, None];
        for (part, (id, text)) in schemas.into_iter().enumerate() {
            ids[part] = match (id, text) {
                (None, Some(text)) => Some(register(call, (topic, PARTS[part]), kind, text).await?),
                (id, _) => id,
            };
            if let Some(id) = ids[part]
                && !encoders[part]
                    .insert(session.schema_encoder(id).await?)
                    .has_type(kind)
            {
                return Err(invalid(format!(
                    "schema {id} does not have the type {kind}"
                )));
            }
        }
        warnings.extend(encoders.iter().flatten().filter_map(SchemaEncoder::warning));
        records = call
            .compute(move || encode(records, &encoders, encoding))
            .await?;
        // The request must not be refused for its own earlier reservation.
        drop(_memory);
        _memory = limits.reserve(memory_of(&records))?;
    }
    let results = session.write_records(topic, records).await?;
    let (is_small, has_offsets) = (
        results.len() <= INLINE_RECORDS_MAX,
        !call.needs_short_response,
    );
    let respond = move || respond(&results, times, (ids, warnings), has_offsets);
    match is_small {
        true => respond(),
        false => call.compute(respond).await,
    }
}

fn respond(
    results: &[ProduceOnceResult],
    times: Vec<Option<i64>>,
    (ids, warnings): ([Option<i32>; 2], Vec<String>),
    has_offsets: bool,
) -> Result<Reply> {
    let errors = Vec::from_iter(
        results
            .iter()
            .map(|result| result.error.as_ref().map(ApiError::from_item)),
    );
    let offsets = results
        .iter()
        .zip(&errors)
        .zip(times)
        .map(|((result, error), time)| Written {
            partition: result.partition,
            offset: (error.is_none() && time.is_none()).then_some(result.offset),
            deliver_at: time.filter(|_| error.is_none()),
            error_code: error.as_ref().map(code_of),
            error: error.as_ref().map(|error| &*error.message),
        });
    let error = deciding(errors.iter().flatten());
    let results = Results {
        offsets: offsets.take_while(|_| has_offsets).collect(),
        warnings,
        key_schema_id: ids[0],
        value_schema_id: ids[1],
        error_code: error.map(code_of),
        message: error.map(|error| &*error.message),
    };
    with_code(results.error_code.unwrap_or(200), &results)
}

fn memory_of(records: &[OutgoingRecord]) -> usize {
    let of_one = |OutgoingRecord { record, .. }: &OutgoingRecord| {
        let bytes: usize = record.key.iter().chain(&record.value).map(Bytes::len).sum();
        bytes + RECORD_BYTES + HEADER_BYTES * record.headers.len()
    };
    records.iter().map(of_one).sum()
}

/// Registers a schema under the topic's subject, and returns its ID.
async fn register(
    call: &Call<'_>,
    (topic, part): (&str, &str),
    kind: &str,
    text: String,
) -> Result<i32> {
    // The name of a topic that exists is safe in a path.
    if call.session.topic_id(topic).is_none() {
        call.session
            .call(DescribeTopicRequest {
                topic: named(topic),
            })
            .await?;
    }
    let request = CallRegistryRequest {
        method: "POST".to_owned(),
        target: format!("/subjects/{topic}-{part}/versions"),
        body: json!({"schemaType": kind, "schema": text})
            .to_string()
            .into(),
        basic_fields: true,
    };
    let response = call.session.call(request).await?;
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let id = body["id"].as_i64().and_then(|id| i32::try_from(id).ok());
    id.ok_or_else(|| {
        Reply::error(
            response.status.max(400),
            format!(
                "{part}_schema: {}",
                body["message"].as_str().unwrap_or_default()
            ),
        )
    })
}

fn encode(
    mut records: Vec<OutgoingRecord>,
    encoders: &[Option<SchemaEncoder>; 2],
    encoding: Option<AvroEncoding>,
) -> Result<Vec<OutgoingRecord>> {
    let mut bytes = 0;
    for (index, OutgoingRecord { record, .. }) in records.iter_mut().enumerate() {
        for (part, data) in [&mut record.key, &mut record.value].into_iter().enumerate() {
            let (Some(data), name) = (data, PARTS[part]) else {
                continue;
            };
            let missing = || {
                Reply::error(
                    42201 + part as u32,
                    format!(
                        "record {index} has a {name}, so the request needs {name}_schema or {name}_schema_id"
                    ),
                )
            };
            let encoded = encoders[part]
                .as_ref()
                .ok_or_else(missing)?
                .encode(data, encoding);
            *data = encoded
                .map_err(|flaw| Reply::error(42203, format!("record {index}: {name}: {flaw}")))?
                .into();
            bytes += data.len();
        }
        if bytes > ENCODED_BYTES_MAX {
            return Err(Reply::error(
                413,
                format!("the encoded records exceed {ENCODED_BYTES_MAX} bytes"),
            ));
        }
    }
    Ok(records)
}
