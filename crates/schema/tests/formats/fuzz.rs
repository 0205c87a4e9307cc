//! Seeded mutations of schemas and payloads. `FUZZ_CASES` sets their number.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use timberline_schema::{Envelope, Format, Schema};

use crate::{avro, envelope, json, parse, protobuf};

const SAMPLES: [(Format, &str, &str); 4] = [
    (Format::Avro, avro::SCHEMA, avro::VALUE),
    (Format::Protobuf, protobuf::SCHEMA, protobuf::VALUE),
    (
        Format::Protobuf,
        protobuf::PROTO2,
        r#"{"b":"AA==","g":[{"s":"x"}]}"#,
    ),
    (Format::Json, json::SCHEMA, json::VALUE),
];

fn cases() -> impl Iterator<Item = SmallRng> {
    let count = std::env::var("FUZZ_CASES").map_or(1000, |count| count.parse().unwrap());
    (0..count).map(SmallRng::seed_from_u64)
}

/// Replaces, inserts or removes a few items.
fn mutate<T: Clone>(items: &[T], pool: &[T], rng: &mut SmallRng) -> Vec<T> {
    let mut items = items.to_vec();
    for _ in 0..rng.random_range(1..=2) {
        let (at, other) = (
            rng.random_range(0..items.len()),
            pool.choose(rng).unwrap().clone(),
        );
        match rng.random_range(0..6) {
            0 => drop(items.remove(at)),
            1 => items.insert(at, other),
            _ => items[at] = other,
        }
    }
    items
}

#[test]
fn a_mutated_schema_is_rejected_or_usable() {
    for (format, text, value) in SAMPLES {
        let (original, mut accepted) = (parse(format, text), 0);
        let data = original.encode(1, None, value.as_bytes()).unwrap();
        let words = Vec::from_iter(text.split_inclusive(['"', ' ']));
        let descriptor = original
            .serialized()
            .map(|text| STANDARD.decode(text).unwrap());
        for mut rng in cases() {
            let mutated = match descriptor.as_ref().filter(|_| rng.random()) {
                Some(bytes) => STANDARD.encode(mutate(bytes, bytes, &mut rng)),
                None => mutate(&words, &words, &mut rng).concat(),
            };
            let Ok(mut schema) = Schema::parse(format, &mutated, &[]) else {
                continue;
            };
            accepted += 1;
            let mut stored = parse(format, schema.text());
            schema.count_maps();
            stored.count_maps();
            assert_eq!(stored.identity(true), schema.identity(true), "{mutated}");
            assert_eq!(schema.problems_reading(&schema), [""; 0], "{mutated}");
            let _ = (
                original.problems_reading(&schema),
                schema.decode(&Envelope::open(&data, None).unwrap()),
            );
            if let Ok(encoded) = schema.encode(1, None, value.as_bytes()) {
                schema
                    .validate(&Envelope::open(&encoded, None).unwrap())
                    .unwrap();
            }
        }
        assert!(accepted > 0, "{format:?}");
    }
}

#[test]
fn a_mutated_payload_is_rejected_or_survives_a_round_trip() {
    let bytes = Vec::from_iter(0..=u8::MAX);
    for (format, text, value) in SAMPLES {
        let (schema, mut accepted) = (parse(format, text), 0);
        let data = schema.encode(1, None, value.as_bytes()).unwrap();
        let decode = |data: &[u8]| {
            let json = Envelope::open(data, None)
                .and_then(|data| schema.validate(&data).and(schema.decode(&data)));
            json.map(|json| serde_json::from_str::<Value>(&json).unwrap())
        };
        for mut rng in cases() {
            if let Ok(json) = decode(&mutate(&data, &bytes, &mut rng))
                && let Ok(again) = schema.encode(1, None, json.to_string().as_bytes())
            {
                assert_eq!(decode(&again).unwrap(), json);
                accepted += 1;
            }
        }
        assert!(accepted > 0, "{format:?}");
    }
}

fn random_value(rng: &mut SmallRng, depth: u32) -> Value {
    let count = rng.random_range(0..3);
    match rng.random_range(0..if depth == 0 { 4 } else { 7 }) {
        0 => Value::Null,
        1 => json!(count),
        2 => json!(count as f64 + 0.5),
        3 => json!("a".repeat(count)),
        4 => (0..count).map(|_| random_value(rng, depth - 1)).collect(),
        _ => (0..count)
            .map(|_| {
                (
                    *["a", "b", "ab"].choose(rng).unwrap(),
                    random_value(rng, depth - 1),
                )
            })
            .collect(),
    }
}

fn add_random_keyword(schema: &mut Value, rng: &mut SmallRng, depth: u32) {
    let pick = |rng: &mut SmallRng, words: &'static str| {
        *Vec::from_iter(words.split(' ')).choose(rng).unwrap()
    };
    let child = |rng: &mut SmallRng| random_schema(rng, depth - 1);
    let (keywords, value) = match rng.random_range(0..if depth == 0 { 4 } else { 9 }) {
        0 => (
            "type",
            json!(pick(rng, "null integer number string array object")),
        ),
        1 => (
            "minimum exclusiveMaximum multipleOf maxLength minItems maxItems maxProperties",
            json!(rng.random_range(1..3)),
        ),
        2 => ("enum", json!([random_value(rng, 1), random_value(rng, 0)])),
        3 => ("required", json!([pick(rng, "a b")])),
        4 | 5 => (
            "properties patternProperties dependencies",
            json!({pick(rng, "a b"): child(rng)}),
        ),
        6 => ("anyOf allOf items", json!([child(rng), child(rng)])),
        7 => ("items additionalProperties", json!({"$ref": "#"})),
        _ => (
            "items additionalItems additionalProperties not if then else contains propertyNames",
            child(rng),
        ),
    };
    schema[pick(rng, keywords)] = value;
}

fn random_schema(rng: &mut SmallRng, depth: u32) -> Value {
    let mut schema = json!({});
    (0..rng.random_range(0..4)).for_each(|_| add_random_keyword(&mut schema, rng, depth));
    schema
}

#[test]
fn a_compatible_json_reader_accepts_the_writers_values() {
    let mut checked = 0;
    for mut rng in cases() {
        let mut texts = [(); 2].map(|()| random_schema(&mut rng.clone(), 2));
        let mut rng = SmallRng::from_rng(&mut rng);
        texts
            .iter_mut()
            .for_each(|schema| add_random_keyword(schema, &mut rng, 2));
        let [reader, writer] = texts.each_ref().map(|schema| parse(Format::Json, schema));
        assert_eq!(reader.problems_reading(&reader), [""; 0], "{}", texts[0]);
        for _ in 0..if reader.problems_reading(&writer).is_empty() {
            100
        } else {
            0
        } {
            let value = random_value(&mut rng, 2).to_string();
            let accepts = |schema: &Schema| schema.validate(&envelope(value.as_bytes())).is_ok();
            assert!(
                accepts(&reader) || !accepts(&writer),
                "{} {} {value}",
                texts[0],
                texts[1]
            );
            checked += 1;
        }
    }
    assert!(checked > 0);
}
