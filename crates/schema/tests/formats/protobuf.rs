//! Protobuf.

use prost::Message;
use timberline_schema::Envelope;
use timberline_schema::Format::Protobuf;

use crate::{assert_invalid, assert_rejected, directions, envelope, parse, round_trip};

pub(crate) const SCHEMA: &str = r#"syntax = "proto3";
package shop;

option java_package = "a\"b";

message Order {
  reserved 8 to 9;

  optional string note = 2 [deprecated = true, json_name = "remark"];
  int64 id = 1;
  map<string, Line> lines = 3;
  repeated State states = 4;

  oneof payer {
    string user_name = 5;
    Order parent = 6;
  }

  message Line {
    sint32 count = 1;
  }
}
enum State {
  NEW = 0;
  PAID = 1;
}
"#;
pub(crate) const VALUE: &str =
    r#"{"id":"7","note":"ü","lines":{"a":{"count":-1}},"states":["PAID"],"user_name":"x"}"#;
pub(crate) const PROTO2: &str = r#"syntax = "proto2";
    message A { required bytes b = 1 [default = "\001\""]; repeated group G = 2 { optional string s = 3 [default = "\n"]; } extensions 10 to max; }
    extend A { optional double d = 10 [default = -inf]; }
    service S { rpc Call (stream A) returns (A); }"#;

fn proto3(body: &str) -> String {
    format!("syntax = \"proto3\"; {body}")
}

#[test]
fn equal_maps_have_equal_bytes() {
    let schema = parse(
        Protobuf,
        r#"syntax = "proto2";
        import "google/protobuf/any.proto";
        import "google/protobuf/struct.proto";
        message Key {
            map<string, Key> children = 1;
            optional google.protobuf.Struct fields = 2;
            optional google.protobuf.Any packed = 3;
            optional group Inner = 4 { map<string, int32> numbers = 5; }
        }"#,
    );
    let map = serde_json::json!({"a": 1, "b": 2, "c": 3, "d": 4, "e": 5});
    let packed = serde_json::json!({"@type": "type.googleapis.com/Key", "fields": map});
    let child = serde_json::json!({"fields": map, "packed": packed, "inner": {"numbers": map}});
    let json = serde_json::json!({"children": {"x": child, "y": {}, "z": child}}).to_string();
    let encode = || schema.encode(1, None, json.as_bytes()).unwrap();
    let first = encode();
    assert!((0..20).all(|_| encode() == first));
    let decoded: serde_json::Value = round_trip(&schema, &json).parse().unwrap();
    assert_eq!(decoded["children"]["z"]["inner"]["numbers"], map);
}

#[test]
fn text_and_descriptor_are_the_same_schema() {
    assert_eq!(parse(Protobuf, SCHEMA).text(), SCHEMA);
    let tagged = proto3(
        r#"import "confluent/meta.proto"; message A { int32 a = 1 [(confluent.field_meta) = {
        tags: ["PII", "X"], params: [{key: "b", value: "1"}, {key: "a", value: "2"}]}]; }"#,
    );
    for text in [SCHEMA, PROTO2, &tagged] {
        let mut schema = parse(Protobuf, text);
        schema.count_maps();
        for again in [schema.serialized().unwrap(), schema.text().to_owned()] {
            let mut again = parse(Protobuf, again);
            again.count_maps();
            assert_eq!(again.identity(false), schema.identity(false));
        }
    }
    assert!(parse(Protobuf, tagged).text().contains("PII"));
}

#[test]
fn built_in_protobuf_imports_need_no_references() {
    let types = "calendar_period color date datetime dayofweek decimal expr fraction interval latlng \
        localized_text money month phone_number postal_address quaternion timeofday";
    let imports = String::from_iter(
        types
            .split(' ')
            .map(|name| format!("import \"google/type/{name}.proto\";")),
    );
    let body = r#"import "google/protobuf/timestamp.proto"; import "confluent/type/decimal.proto";
        message A { google.protobuf.Timestamp at = 1; google.type.Date day = 2; }"#;
    let value = r#"{"at":"2026-01-02T03:04:05Z","day":{"year":1,"month":2,"day":3}}"#;
    assert_eq!(
        round_trip(&parse(Protobuf, proto3(&(imports + body))), value),
        value
    );
    assert_invalid(Protobuf, proto3("import \"Cargo.toml\";"), "not among");
}

#[test]
fn payloads_name_their_message_and_must_match_it() {
    let schema = parse(Protobuf, SCHEMA);
    assert_eq!(round_trip(&schema, VALUE), VALUE);
    let line = schema
        .encode(9, Some("Order.Line"), br#"{"count":1}"#)
        .unwrap();
    assert_eq!(line, [0, 0, 0, 0, 9, 4, 0, 0, 8, 2]);
    assert_eq!(
        schema
            .record_name(&Envelope::open(&line, None).unwrap())
            .unwrap(),
        "shop.Order.Line"
    );
    assert_rejected(&schema, &[7 << 3, 1], "no field 7");
    assert_rejected(
        &schema,
        &[2 << 3 | 2, 1, 0xff],
        "/note: the text is not UTF-8",
    );
    assert_rejected(&parse(Protobuf, PROTO2), &[], "required field `b`");
}

#[test]
fn compatibility_follows_the_encoding() {
    for (old, new, expected) in [
        ("int32 a = 1;", "int64 b = 1; string c = 2;", (true, true)),
        ("int32 a = 1;", "optional int32 a = 1;", (true, true)),
        ("int32 a = 1;", "sint32 a = 1;", (false, false)),
        ("int32 a = 1;", "repeated int32 a = 1;", (false, false)),
        (
            "map<string, int32> a = 1;",
            "map<string, int64> b = 1;",
            (true, true),
        ),
        (
            "map<string, int32> a = 1;",
            "map<string, A> a = 1;",
            (false, false),
        ),
        ("", "message B {}", (true, false)),
        (
            "oneof o { A a = 1; }",
            "oneof o { A a = 1; A b = 2; }",
            (true, false),
        ),
        (
            "A a = 1; A b = 2;",
            "oneof o { A a = 1; A b = 2; }",
            (false, true),
        ),
    ] {
        let [old, new] = [old, new].map(|body| proto3(&format!("message A {{ {body} }}")));
        assert_eq!(directions(Protobuf, &old, &new), expected, "{old} {new}");
    }
}

#[test]
fn deep_declarations_options_and_payloads_fail_within_limits() {
    assert_invalid(Protobuf, proto3(&"message A {".repeat(50_000)), "recursion");
    assert_invalid(
        Protobuf,
        "message A {".to_owned() + &"optional group G = 1 {".repeat(40_000),
        "recursion",
    );
    assert_invalid(
        Protobuf,
        proto3(&format!(
            "option (a) = {{{}{}}};",
            "a{".repeat(99_000),
            "}".repeat(99_000)
        )),
        "option",
    );
    assert_invalid(
        Protobuf,
        proto3(&format!("option (a){} = 1;", ".a".repeat(99_000))),
        "option",
    );
    assert_invalid(
        Protobuf,
        proto3(&format!("message {} {{}}", "A".repeat(2000))),
        "name",
    );
    let schema = parse(
        Protobuf,
        proto3("import \"google/protobuf/any.proto\"; message A { google.protobuf.Any any = 2; }"),
    );
    let wrap = |value, type_url: &str| {
        prost_types::Any {
            type_url: type_url.to_owned(),
            value,
        }
        .encode_to_vec()
    };
    let nested = (0..5000).fold(Vec::new(), |inner, _| {
        wrap(inner, "type.googleapis.com/google.protobuf.Any")
    });
    let error = schema.decode(&envelope(&wrap(nested, ""))).unwrap_err();
    assert!(error.to_string().contains("nested"), "{error}");
}

#[test]
fn long_tokens_and_overlapping_ranges_stay_within_limits() {
    let long = "é".repeat(100_000);
    let schema = parse(
        Protobuf,
        proto3(&format!(
            "// {long}\n/* {long} */ option java_package = \"{long}\";"
        )),
    );
    assert!(schema.text().contains(&long));
    let body =
        String::from_iter((1..3000).map(|at| format!("reserved 1 to max; int32 f{at} = {at};")));
    assert_invalid(
        Protobuf,
        proto3(&format!("message A {{ {body} }}")),
        "steps",
    );
}

#[test]
fn undeclared_options_are_kept() {
    let text = |doc| {
        proto3(&format!(
            "message A {{ int32 a = 1 [(confluent.field_meta) = {{doc: \"{doc}\"}}]; }}"
        ))
    };
    let [one, other] = ["x", "y"].map(|doc| parse(Protobuf, text(doc)));
    assert_eq!(one.normalized_text().unwrap(), text("x"));
    assert_ne!(one.identity(true), other.identity(true));
    assert_eq!(round_trip(&one, r#"{"a":1}"#), r#"{"a":1}"#);
}

#[test]
fn an_integer_is_never_rounded() {
    let schema = parse(
        Protobuf,
        "message M { repeated uint64 u = 1; optional int64 i = 2; optional double d = 3; }",
    );
    for (json, is_valid) in [
        (
            r#"{"u":[18446744073709551615],"i":-9223372036854775808,"d":1e18}"#,
            true,
        ),
        (r#"{"u":[18446744073709551616]}"#, false),
        (r#"{"i":-9223372036854775809}"#, false),
        (r#"{"i":9007199254740993.0}"#, false),
    ] {
        assert_eq!(
            schema.encode(1, None, json.as_bytes()).is_ok(),
            is_valid,
            "{json}"
        );
    }
}

#[test]
fn only_proto3_enums_are_open() {
    let text = "message M { optional E e = 1; } enum E { A = 0; }";
    assert_rejected(&parse(Protobuf, text), &[8, 7], "no value 7");
    let open = parse(Protobuf, format!("syntax = \"proto3\"; {text}"));
    assert_eq!(round_trip(&open, r#"{"e":7}"#), r#"{"e":7}"#);
}
