//! Tests of the three formats. `tests/integrations/registry` compares them with other libraries.
#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod avro;
mod fuzz;
mod json;
mod ordinary_input;
mod protobuf;

use timberline_schema::{Envelope, Format, Schema};

fn parse(format: Format, text: impl ToString) -> Schema {
    let text = text.to_string();
    Schema::parse(format, &text, &[]).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[track_caller]
fn assert_invalid(format: Format, text: impl ToString, part: &str) {
    let error = Schema::parse(format, &text.to_string(), &[])
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains(part) && error.len() < 1000, "{error}");
}

/// A payload whose ID and message index are in a header.
fn envelope(payload: &[u8]) -> Envelope<'_> {
    Envelope::open(payload, Some(&[0; 6])).unwrap()
}

#[track_caller]
fn assert_rejected(schema: &Schema, payload: &[u8], part: &str) {
    let error = schema.validate(&envelope(payload)).unwrap_err().to_string();
    assert!(error.contains(part), "{error}");
}

fn round_trip(schema: &Schema, json: &str) -> String {
    let data = schema.encode(1, None, json.as_bytes()).unwrap();
    schema
        .decode(&Envelope::open(&data, None).unwrap())
        .unwrap()
}

/// Whether the new schema reads the old one, and the old one the new.
fn directions(format: Format, old: impl ToString, new: impl ToString) -> (bool, bool) {
    let (old, new) = (parse(format, old), parse(format, new));
    (
        new.problems_reading(&old).is_empty(),
        old.problems_reading(&new).is_empty(),
    )
}
