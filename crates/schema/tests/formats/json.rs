//! JSON Schema.

use serde_json::{Map, Value, json};
use timberline_schema::Format::Json;
use timberline_schema::{Dependency, Schema};

use crate::{assert_invalid, assert_rejected, directions, envelope, parse};

pub(crate) const SCHEMA: &str = r##"{"type":"object","required":["id"],"additionalProperties":false,"properties":{
    "id":{"type":"integer","minimum":1},"price":{"multipleOf":0.01},"state":{"enum":["new","paid"]},
    "tags":{"items":{"maxLength":3},"uniqueItems":true},"next":{"anyOf":[{"type":"null"},{"$ref":"#"}]}}}"##;
pub(crate) const VALUE: &str =
    r#"{"id":1,"price":19.99,"state":"new","tags":["a","b"],"next":{"id":2}}"#;

#[test]
fn a_mismatch_names_its_location() {
    let schema = parse(Json, SCHEMA);
    schema.validate(&envelope(VALUE.as_bytes())).unwrap();
    assert_rejected(
        &schema,
        br#"{"id":1,"tags":["a","long"]}"#,
        "/tags/1: a length of 4",
    );
    assert_rejected(&schema, br#"{"id":1,"other":1}"#, "/other: not allowed");
    assert_rejected(&schema, b"{", "invalid JSON");
}

#[test]
fn what_cannot_be_evaluated_never_passes() {
    assert_rejected(
        &parse(Json, json!({"not": {"pattern": r"(a)\1"}})),
        b"\"b\"",
        "cannot be validated",
    );
    assert_invalid(Json, json!({"allOf": [{"$ref": "#"}]}), "leads back");
    for (levels, width, limit) in [(60, 2, "steps"), (5000, 1, "nested")] {
        let level = |at: usize| {
            (
                at.to_string(),
                json!({"allOf": vec![json!({"$ref": format!("#/$defs/{}", at + 1)}); width]}),
            )
        };
        let all = Map::from_iter(
            (0..levels)
                .map(level)
                .chain([(levels.to_string(), json!({}))]),
        );
        let schema = parse(Json, json!({"$ref": "#/$defs/0", "$defs": all}));
        assert_rejected(&schema, b"1", limit);
        assert!(schema.problems_reading(&parse(Json, "{}"))[0].contains("too complex"));
    }
}

#[test]
fn a_ref_resolves_only_to_a_reference() {
    let text = json!({"$id": "https://example.invalid/a/order.json", "items": {"$ref": "money.json#/$defs/m"}}).to_string();
    assert_invalid(Json, &text, "never read");
    for name in ["money.json", "https://example.invalid/a/money.json"] {
        let money = Dependency {
            name,
            text: r#"{"$defs":{"m":{"type":"number"}}}"#,
        };
        assert_rejected(
            &Schema::parse(Json, &text, &[money]).unwrap(),
            b"[null]",
            "expected number",
        );
    }
}

#[test]
fn a_reader_must_accept_what_the_writer_allows() {
    let open = SCHEMA.replace("false", "true");
    for (old, from, to, expected) in [
        (
            SCHEMA,
            "\"price\"",
            r#""note":{"type":"string"},"price""#,
            (true, false),
        ),
        (
            &open,
            "\"price\"",
            r#""note":{"type":"string"},"price""#,
            (false, true),
        ),
        (SCHEMA, "integer", "number", (true, false)),
        (SCHEMA, ",\"paid\"", "", (false, true)),
        (SCHEMA, "[\"id\"]", "[]", (true, false)),
        (SCHEMA, "minimum", "exclusiveMinimum", (false, true)),
        (SCHEMA, "\"null\"", r#""null","title":"x""#, (true, true)),
    ] {
        assert_eq!(
            directions(Json, old, old.replace(from, to)),
            expected,
            "{to}"
        );
    }
}

#[test]
fn ordinary_patterns_match_and_expensive_ones_are_refused() {
    for (pattern, text) in [
        (r"^[\p{L} ]{1,100}$", "Müller"),
        ("^.{1,4000}$", "a"),
        ("^[a-z ]{0,65535}$", "hello world"),
        (r"^[^][^\uD800-\uDFFF]$", "\na"),
        (r"^{[^\0][\s-_][\w-.][+--]}$", "{a--,}"),
    ] {
        parse(Json, json!({"pattern": pattern}))
            .validate(&envelope(json!(text).to_string().as_bytes()))
            .unwrap();
    }
    let long = json!("a".repeat(200_000)).to_string();
    assert_rejected(
        &parse(Json, json!({"pattern": "a[ab]{15000}c"})),
        long.as_bytes(),
        "steps",
    );
    assert_rejected(
        &parse(Json, json!({"pattern": r"(?i)[\s\S]".repeat(600)})),
        b"\"\"",
        "exceeds a limit",
    );
    assert_invalid(
        Json,
        json!({"const": vec![json!([[[[0]]]]); 80_000]}),
        "too many values",
    );
}

#[test]
fn large_or_unsupported_schemas_can_evolve() {
    let event = |kind: usize| json!({"properties": Map::from_iter((0..30).map(|at| (at.to_string(), json!({"const": if at == 9 { kind } else { 0 }}))))});
    let events = |count| json!({"oneOf": Vec::from_iter((0..count).map(event))});
    assert_eq!(directions(Json, events(200), events(201)), (true, false));
    let described = |text| json!({"patternProperties": {r"(a)\1": {}}, "properties": {"a": {"description": text}}});
    assert_eq!(
        directions(Json, described("a"), described("b")),
        (true, true)
    );
    let condition = |required| json!({"if": {"properties": {"a": {"default": 1}}, "required": required}, "then": false});
    assert!(!directions(Json, condition(json!(["a"])), condition(json!([]))).0);
}

#[test]
fn numbers_keep_their_digits() {
    let [one, other] = ["98", "99"].map(|cents| {
        parse(
            Json,
            format!(r#"{{"title": "\" \\", "maximum": 99999999999999999.{cents}}}"#),
        )
    });
    assert_eq!(
        one.text(),
        r#"{"title":"\" \\","maximum":99999999999999999.98}"#
    );
    assert_ne!(one.identity(true), other.identity(true));
}

/// Every verdict must be the suite's. Cases with remote or unsupported keywords have none.
#[test]
#[ignore = "set JSON_SCHEMA_TEST_SUITE to the `tests` directory of the JSON Schema Test Suite"]
fn the_official_test_suite_passes() {
    let root = std::path::PathBuf::from(std::env::var("JSON_SCHEMA_TEST_SUITE").unwrap());
    let (mut passed, mut refused, mut wrong) = (0, 0, Vec::new());
    for (directory, draft) in [
        ("draft4", "draft-04"),
        ("draft6", "draft-06"),
        ("draft7", "draft-07"),
        ("draft2019-09", "draft/2019-09"),
        ("draft2020-12", "draft/2020-12"),
    ] {
        let files = root
            .join(directory)
            .read_dir()
            .unwrap()
            .map(|entry| entry.unwrap().path());
        for file in files.filter(|path| path.is_file() && !path.ends_with("vocabulary.json")) {
            for mut group in
                serde_json::from_slice::<Vec<Value>>(&std::fs::read(&file).unwrap()).unwrap()
            {
                if let Some(object) = group["schema"].as_object_mut() {
                    object
                        .entry("$schema")
                        .or_insert(format!("https://json-schema.org/{draft}/schema").into());
                }
                let schema = Schema::parse(Json, &group["schema"].to_string(), &[]);
                for case in group["tests"].as_array().unwrap() {
                    let verdict = schema.as_ref().map_err(Clone::clone).and_then(|schema| {
                        schema.validate(&envelope(case["data"].to_string().as_bytes()))
                    });
                    match verdict.map_err(|error| error.to_string()) {
                        Err(error)
                            if error.contains("never read")
                                || error.contains("is not supported") =>
                        {
                            refused += 1
                        }
                        verdict if schema.is_ok() && case["valid"] == verdict.is_ok() => {
                            passed += 1
                        }
                        verdict => wrong.push(format!(
                            "{}: {} {verdict:?}",
                            file.display(),
                            case["description"]
                        )),
                    }
                }
            }
        }
    }
    eprintln!("{passed} passed, {refused} refused");
    assert!(passed > 0 && wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn without_a_draft_the_newer_keywords_count() {
    let tuple = |kind| json!({"prefixItems": [{"type": kind}]});
    assert_eq!(
        directions(Json, tuple("integer"), tuple("string")),
        (false, false)
    );
    let bounded = json!({"$ref": "#/$defs/a", "maximum": 1, "$defs": {"a": {}}});
    assert!(parse(Json, bounded).validate(&envelope(b"2")).is_err());
}

#[test]
fn keywords_of_later_drafts_have_no_effect() {
    for (draft, keyword, value) in [
        ("draft-04", "const", json!(1)),
        ("draft-07", "dependentRequired", json!({"a": ["b"]})),
        ("draft/2019-09", "prefixItems", json!([false])),
    ] {
        let of = |draft| json!({"$schema": format!("https://json-schema.org/{draft}/schema"), keyword: value});
        assert_eq!(
            directions(Json, of(draft), of("draft/2020-12")),
            (false, true),
            "{draft}"
        );
    }
}

#[test]
fn one_of_does_not_count_as_any_of_in_a_negation() {
    let old = json!({"not": {"oneOf": [{"type": "integer"}, {"minimum": 0}]}});
    assert!(!directions(Json, old, json!({"not": {"type": "integer"}})).0);
}

/// The cases follow sections 11.2 and 11.3 of JSON Schema 2020-12.
#[test]
fn unevaluated_keywords_see_the_subschemas_that_match() {
    let has = |name: &str| json!({"properties": {name: {"type": "integer"}}, "required": [name]});
    let closed = |mut schema: Value| {
        schema["unevaluatedProperties"] = json!(false);
        schema["unevaluatedItems"] = json!({"type": "null"});
        schema["$schema"] = json!("https://json-schema.org/draft/2020-12/schema");
        schema
    };
    let (a, ab) = (json!({"a": 1}), json!({"a": 1, "b": 2}));
    for (schema, valid, invalid) in [
        (json!({"allOf": [has("a")]}), &a, &ab),
        (
            json!({"$ref": "#/$defs/a", "$defs": {"a": has("a")}}),
            &a,
            &ab,
        ),
        (
            json!({"anyOf": [has("a"), has("b")]}),
            &ab,
            &json!({"a": 1, "b": "x"}),
        ),
        (json!({"oneOf": [has("a"), has("c")]}), &a, &ab),
        (
            json!({"if": has("a"), "then": has("b"), "else": has("c")}),
            &ab,
            &json!({"b": 1, "c": 2}),
        ),
        (
            json!({"not": {"not": has("a")}, "patternProperties": {"^b$": {}}, "if": has("c"), "then": has("a")}),
            &json!({"a": 1, "b": 2, "c": 3}),
            &ab,
        ),
        (
            json!({"properties": {"a": {}}, "dependentSchemas": {"a": has("b")}}),
            &ab,
            &json!({"b": 2}),
        ),
        (
            json!({"allOf": [{"additionalProperties": true, "maxProperties": 1}]}),
            &a,
            &ab,
        ),
        (
            json!({"allOf": [{"unevaluatedProperties": true, "maxProperties": 1}]}),
            &a,
            &ab,
        ),
        (
            json!({"allOf": [{"prefixItems": [true]}]}),
            &json!([1, null]),
            &json!([1, 2]),
        ),
        (
            json!({"contains": {"type": "string"}}),
            &json!(["a", null, "b"]),
            &json!(["a", 1]),
        ),
    ] {
        let parsed = parse(Json, closed(schema.clone()));
        parsed.check_supported().unwrap();
        let passes = |value: &Value| {
            parsed
                .validate(&envelope(value.to_string().as_bytes()))
                .is_ok()
        };
        assert_eq!([passes(valid), passes(invalid)], [true, false], "{schema}");
    }
    // Cousins do not see each other's properties.
    let cousins = parse(
        Json,
        json!({"$schema": "https://json-schema.org/draft/2020-12/schema", "allOf": [has("a"), closed(json!({"allOf": [true]}))]}),
    );
    assert_rejected(&cousins, br#"{"a":1}"#, "/a: not allowed");
    // A comparison that ignored the keyword would accept this change.
    let open = json!({"type": "object", "allOf": [has("a")]});
    assert!(!directions(Json, open, closed(json!({"allOf": [has("a")]}))).0);
}
