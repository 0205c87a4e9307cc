//! The indexes of nested Protobuf messages, as the broker and a reader of the served text see them.

use serde_json::{Value, json};
use timberline_schema::{Envelope, Format, Schema};

use crate::Registry;

const STORED: &str = include_str!("../fixtures/maps-v1.txt");
/// The form in which Java's serializer sends the stored schema.
const EXPLICIT: &str = r#"syntax = "proto3"; message Order {
    repeated .Order.LabelsEntry labels = 1;
    message LabelsEntry { option map_entry = true; string key = 1; string value = 2; }
    message Paid { int64 paid = 1; }
    message Refunded { int64 refunded = 1; }
}"#;

fn protobuf(text: &str) -> Value {
    json!({"schemaType": "PROTOBUF", "schema": text})
}

fn served(registry: &mut Registry, id: i64) -> String {
    let response = registry.call(&format!("GET /schemas/ids/{id}")).unwrap();
    response["schema"].as_str().unwrap().to_owned()
}

#[track_caller]
fn assert_index(registry: &mut Registry, id: i64, index: usize, name: &str) {
    let text = served(registry, id);
    // Java's deserializer counts declarations.
    let declaration = text.split("message ").nth(2 + index).unwrap_or_default();
    assert_eq!(declaration.split(' ').next(), Some(name), "{text}");
    let (name, data) = (
        format!("Order.{name}"),
        [0, 0, 0, 0, 1, 4, 0, 2 * index as u8],
    );
    let of_client = Schema::parse(Format::Protobuf, &text, &[]).unwrap();
    for schema in [&of_client, &registry.state.schema(id as i32).unwrap()] {
        assert_eq!(
            schema
                .record_name(&Envelope::open(&data, None).unwrap())
                .unwrap(),
            name
        );
        assert_eq!(schema.encode(1, Some(&name), b"{}").unwrap(), data);
    }
}

#[test]
fn every_order_of_messages_maps_and_groups_keeps_its_indexes() {
    for layout in 0..3_usize.pow(4) {
        let kind = |index: usize| layout / 3_usize.pow(index as u32) % 3;
        let body = String::from_iter((0..4).map(|index| match kind(index) {
            0 => format!("message M{index} {{}}"),
            1 => format!("map<int32, int32> m{index} = {};", 9 - index),
            _ => format!("optional group G{index} = {} {{}}", 9 - index),
        }));
        let text = format!("message Order {{ {body} }}");
        let descriptor = Schema::parse(Format::Protobuf, &text, &[])
            .unwrap()
            .serialized()
            .unwrap();
        for (form, query) in [
            (&text, ""),
            (&descriptor, ""),
            (&descriptor, "?normalize=true"),
        ] {
            let mut registry = Registry::default();
            for _ in 0..2 {
                let response =
                    registry.send(&format!("POST /subjects/s/versions{query}"), protobuf(form));
                assert_eq!(response.unwrap()["id"], 1, "{text}");
            }
            for index in (0..4).filter(|index| kind(*index) == 0) {
                assert_index(&mut registry, 1, index, &format!("M{index}"));
            }
            let again = protobuf(&served(&mut registry, 1));
            assert_eq!(registry.register("s", again), Ok(1), "{text}");
        }
    }
}

#[test]
fn a_stored_schema_counts_its_maps_unless_it_was_imported() {
    let mut registry = Registry::default();
    registry.append_lines(STORED);
    assert_index(&mut registry, 1, 1, "Paid");
    assert_index(&mut registry, 2, 1, "Refunded");
    assert_eq!(registry.register("own", protobuf(EXPLICIT)), Ok(1));

    for (text, name) in [(&*served(&mut registry, 2), "Refunded"), (EXPLICIT, "Paid")] {
        let (mut target, mut body) = (Registry::default(), protobuf(text));
        body["id"] = 7.into();
        target.send("PUT /mode", json!({"mode": "IMPORT"})).unwrap();
        assert_eq!(target.register("s", body), Ok(7));
        target.call("DELETE /subjects/s").unwrap();
        assert_eq!(served(&mut target, 7), text);
        assert_index(&mut target.compacted(), 7, 1, name);
    }
}

#[test]
fn a_normalizing_serializer_gets_a_version_that_skips_maps() {
    let mut registry = Registry::default();
    assert_eq!(registry.register("s", protobuf(EXPLICIT)), Ok(1));
    for (path, id) in [("s", 1), ("s/versions", 2), ("s", 2)] {
        let response = registry.send(
            &format!("POST /subjects/{path}?normalize=true"),
            protobuf(EXPLICIT),
        );
        assert_eq!(response.unwrap()["id"], id);
    }
    assert_index(&mut registry, 1, 1, "Paid");
    assert_index(&mut registry, 2, 1, "Refunded");
    assert_eq!(registry.register("s", protobuf(EXPLICIT)), Ok(1));
}
