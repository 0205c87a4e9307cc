//! Schemas and values as people and generators write them.

use serde_json::json;
use timberline_schema::Format::{Avro, Json, Protobuf};

use crate::{assert_rejected, envelope, parse, round_trip};

#[test]
fn times_may_precede_1970_and_have_an_offset() {
    let date = parse(Avro, json!({"type": "int", "logicalType": "date"}));
    let time = parse(
        Avro,
        json!({"type": "long", "logicalType": "timestamp-millis"}),
    );
    for (schema, input, number, shown) in [
        (&date, "1965-03-04", -1_764_i64, "1965-03-04"),
        (
            &time,
            "1970-01-01 01:00:00+01",
            0,
            "1970-01-01T00:00:00.000Z",
        ),
        (
            &time,
            "1970-01-01T02:00:00.5+0200",
            500,
            "1970-01-01T00:00:00.500Z",
        ),
        (&date, "0001-01-01", -719_162, "0001-01-01"),
        (
            &time,
            "2024-03-04T10:00:00+01:00",
            1_709_542_800_000,
            "2024-03-04T09:00:00.000Z",
        ),
        (
            &time,
            "1969-12-31T18:29:59.999-05:30",
            -1,
            "1969-12-31T23:59:59.999Z",
        ),
    ] {
        for input in [json!(input), json!(number)] {
            assert_eq!(round_trip(schema, &input.to_string()), format!("{shown:?}"));
        }
    }
}

#[test]
fn a_decimal_number_keeps_every_digit() {
    let decimal = json!({"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2});
    let schema = parse(Avro, json!({"type": "array", "items": decimal}));
    assert_eq!(
        round_trip(
            &schema,
            "[19.99, -19.990, 1.5e3, -12345678901234567890123.45]"
        ),
        r#"["19.99","-19.99","1500.00","-12345678901234567890123.45"]"#
    );
    for rounded in [
        "[19.999]",
        "[1e-400]",
        "[19.99, 19.990000000000000000001]",
        "[1e22, 10000000000000000000000.01]",
    ] {
        assert!(
            schema.encode(1, None, rounded.as_bytes()).is_err(),
            "{rounded}"
        );
    }
    assert_eq!(
        round_trip(&parse(Avro, json!([decimal, "double"])), "1.5"),
        r#"{"double":1.5}"#
    );
}

#[test]
fn a_comment_ends_with_any_line_end() {
    for (format, text) in [
        (Avro, "// a\n\"int\"\n"),
        (Protobuf, "syntax = \"proto3\";\n// a\nmessage A {}\n"),
    ] {
        for end in ["\r", "\r\n"] {
            assert_eq!(
                parse(format, text.replace('\n', end)).text(),
                parse(format, text).text()
            );
        }
    }
}

#[test]
fn lookaround_is_evaluated_within_the_budget() {
    for (pattern, valid, invalid) in [
        ("^(?![.]$)[0-9.]+$", "19.99", "."),
        (
            r"^(?!\.)(?!.*\.\.)[\w.]+@[a-z.]+$",
            "a.b@example.com",
            "a..b@example.com",
        ),
        (r"^(?=.*\d)(?=.{4,6}$)", "äöü1", "äöüß"),
        ("^[a-z-]+(?<!-)$", "a-b", "ab-"),
        (r"^[(?=]\(?=$", "?(=", "?("),
    ] {
        let schema = parse(Json, json!({"pattern": pattern}));
        schema
            .validate(&envelope(json!(valid).to_string().as_bytes()))
            .unwrap();
        assert_rejected(
            &schema,
            json!(invalid).to_string().as_bytes(),
            "does not match",
        );
    }
    for pattern in [
        "^(?:(?=(a*)*$)a)*b",
        "(?=a)(?:b?){4000000000}",
        "(?:(?<=a*)a)*?(?=a*b)",
    ] {
        let schema = parse(Json, json!({"not": {"pattern": pattern}}));
        assert_rejected(
            &schema,
            json!("a".repeat(5_000)).to_string().as_bytes(),
            "steps",
        );
    }
}
