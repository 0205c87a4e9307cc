//! Avro.

use serde_json::json;
use timberline_schema::Format::Avro;

use crate::{assert_invalid, assert_rejected, directions, parse, round_trip};

pub(crate) const SCHEMA: &str = r#"{"type":"record","name":"Order","namespace":"shop","fields":[
    {"name":"id","type":"long"},
    {"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},
    {"name":"day","type":{"type":"int","logicalType":"date"}},
    {"name":"price","type":{"type":"fixed","name":"Price","size":20,"logicalType":"decimal","precision":9,"scale":2}},
    {"name":"state","type":{"type":"enum","name":"State","symbols":["NEW","PAID"]}},
    {"name":"notes","type":{"type":"map","values":["null","string","bytes","float"]}},
    {"name":"flags","type":{"type":"array","items":"boolean"}},
    {"name":"next","type":["null","Order"],"default":null}]}"#;
pub(crate) const VALUE: &str = r#"{"id":-9223372036854775808,"at":"2026-01-02T03:04:05.678Z","day":"2024-02-29","price":"-0.05","state":"PAID","notes":{"a":null,"b":{"bytes":"ÿ"},"c":{"float":"NaN"}},"flags":[true],"next":null}"#;

#[test]
fn decoding_returns_what_was_encoded() {
    let schema = parse(Avro, SCHEMA);
    assert_eq!(round_trip(&schema, VALUE), VALUE);
    assert_eq!(
        round_trip(&schema, &VALUE.replace(r#","next":null"#, "")),
        VALUE
    );
}

#[test]
fn encoding_never_drops_or_rounds_a_value() {
    for (from, to, part) in [
        ("-0.05", "-0.055", "/price: expected a decimal"),
        ("-0.05", "12345678", "/price"),
        (".678Z", ".6789Z", "/at: the time is more precise"),
        (".678Z", ".678+01:0Z", "/at"),
        (".678Z", "Z+01Z", "/at"),
        ("next", "nxet", "no field `nxet`"),
        ("[true]", "[true,1]", "/flags/1: expected boolean"),
        ("\"NaN\"", "1e300", "/notes/c"),
    ] {
        let error = parse(Avro, SCHEMA)
            .encode(1, None, VALUE.replace(from, to).as_bytes())
            .unwrap_err();
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[test]
fn invalid_schemas_are_rejected() {
    assert_invalid(Avro, r#""Missing""#, "neither defined nor referenced");
    assert_invalid(Avro, r#"["int","int"]"#, "duplicate");
    assert_invalid(Avro, r#"["int",["long"]]"#, "union");
    assert_invalid(Avro, SCHEMA.replace("\"day\"", "\"at\""), "duplicate field");
    assert_invalid(Avro, SCHEMA.replace("Price", "State"), "defined twice");
    assert_invalid(Avro, " ".repeat(2 << 20), "exceeds");
}

#[test]
fn deep_nesting_and_huge_null_arrays_fail_within_limits() {
    let deep = (0..70).fold(
        json!("int"),
        |items, _| json!({"type": "array", "items": items}),
    );
    assert_invalid(Avro, deep, "nested");
    assert_invalid(Avro, "[".repeat(100_000), "recursion");
    let huge = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f, 0];
    assert_rejected(
        &parse(Avro, json!({"type": "array", "items": "null"})),
        &huge,
        "steps",
    );
    assert_rejected(&parse(Avro, json!("string")), &huge, "remain");
    let endless = json!({"type": "record", "name": "A", "fields": [{"name": "a", "type": "A"}]});
    assert_rejected(&parse(Avro, endless), &[], "nested");
    assert_rejected(&parse(Avro, json!("int")), &[2, 2], "follow the end");
}

#[test]
fn a_number_gets_the_most_exact_type_of_a_union() {
    let schema = parse(Avro, r#"/* A licence. */ ["float", "double", "long"]"#);
    assert_eq!(round_trip(&schema, "123456789"), r#"{"long":123456789}"#);
    assert_eq!(round_trip(&schema, "0.1"), r#"{"double":0.1}"#);
}

#[test]
fn an_invalid_default_does_not_make_a_field_optional() {
    let record = |fields| json!({"type": "record", "name": "R", "fields": fields});
    let added = json!([{"name": "a", "type": "string", "default": null}]);
    assert_eq!(
        directions(Avro, record(json!([])), record(added)),
        (false, true)
    );
}

#[test]
fn a_default_has_the_first_matching_type_of_a_union() {
    let field = json!({"name": "a", "type": ["double", "long"], "default": 0});
    let schema = parse(
        Avro,
        json!({"type": "record", "name": "R", "fields": [field]}),
    );
    assert!(round_trip(&schema, "{}").contains("double"));
}

#[test]
fn a_default_cannot_use_the_forms_of_json_input() {
    let record = |fields| json!({"type": "record", "name": "R", "fields": fields});
    for (kind, default) in [
        (
            json!({"type": "int", "logicalType": "date"}),
            json!("1970-01-01"),
        ),
        (json!(["null", "string"]), json!({"string": "x"})),
    ] {
        let new = record(json!([{"name": "a", "type": kind, "default": default}]));
        assert_eq!(directions(Avro, record(json!([])), new), (false, true));
    }
}

#[test]
fn a_wide_decimal_is_a_number_and_an_invalid_scale_is_ignored() {
    let decimal = |scale| {
        parse(
            Avro,
            json!({"type": "bytes", "logicalType": "decimal", "precision": 64, "scale": scale}),
        )
    };
    let (wide, large) = (decimal(json!(2)), format!("\"-{}.50\"", "9".repeat(62)));
    assert_eq!(
        wide.encode(1, None, br#""19.99""#).unwrap()[5..],
        1999_i16.to_be_bytes()
    );
    assert_eq!(round_trip(&wide, &large), large);
    assert!(wide.encode(1, None, b"1.000000000000000001").is_err());
    assert_eq!(
        decimal(json!("2")).decode(&crate::envelope(b"a")).unwrap(),
        r#""a""#
    );
}

#[test]
fn a_written_field_serves_only_one_field_of_the_reader() {
    let record = |fields| json!({"type": "record", "name": "R", "fields": fields});
    let (old, new) = (
        json!({"name": "a", "type": "int"}),
        json!({"name": "b", "type": "int", "aliases": ["a"]}),
    );
    assert!(!directions(Avro, record(json!([old])), record(json!([new, old]))).0);
    assert!(!directions(Avro, record(json!([new, old])), record(json!([new]))).0);
}

#[test]
fn a_referenced_type_has_precedence_over_an_embedded_copy() {
    let dependencies = [
        ("E", r#"{"type":"enum","name":"E","symbols":["NEW"]}"#),
        ("W", r#"[{"type":"enum","name":"E","symbols":["OLD"]}]"#),
    ]
    .map(|(name, text)| timberline_schema::Dependency { name, text });
    let schema = timberline_schema::Schema::parse(Avro, r#""E""#, &dependencies).unwrap();
    assert_eq!(schema.decode(&crate::envelope(&[0])).unwrap(), r#""NEW""#);
}
