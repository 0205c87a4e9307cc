//! What clients of Confluent's registry expect. `fixtures/AvroForms.java` has printed the Java forms.

use serde_json::{Value, json};

use crate::Registry;

const SOURCES: &str = include_str!("../fixtures/avro-sources.txt");
const JAVA_FORMS: &str = include_str!("../fixtures/avro-java-forms.txt");

/// Registers the last schema of a line under the subject `s`, with the others as its references.
fn with_schema(line: &str) -> (Registry, i64) {
    let (mut registry, mut texts) = (Registry::default(), Vec::from_iter(line.split(" | ")));
    let (last, mut references) = (texts.pop(), Vec::new());
    for text in texts {
        let name = serde_json::from_str::<Value>(text).unwrap()["name"].take();
        registry
            .register(
                name.as_str().unwrap(),
                json!({"schema": text, "references": references}),
            )
            .unwrap();
        references.push(json!({"name": name, "subject": name, "version": 1}));
    }
    let id = registry
        .register("s", json!({"schema": last, "references": references}))
        .unwrap();
    (registry, id)
}

fn look_up(registry: &mut Registry, text: &str) -> Option<i64> {
    registry
        .send("POST /subjects/s", json!({"schema": text}))
        .ok()?["id"]
        .as_i64()
}

#[test]
fn a_schema_is_found_by_its_java_form_and_by_no_other() {
    assert_eq!(SOURCES.lines().count(), JAVA_FORMS.lines().count());
    for (source, own) in SOURCES.lines().zip(JAVA_FORMS.lines()) {
        let (mut registry, id) = with_schema(source);
        for form in JAVA_FORMS.lines() {
            assert_eq!(
                look_up(&mut registry, form),
                (form == own).then_some(id),
                "{source}\n{form}"
            );
        }
        assert_eq!(registry.register("s", json!({"schema": own})), Ok(id));
        if !source.contains(" | ") {
            assert_eq!(
                look_up(&mut with_schema(own).0, source),
                Some(1),
                "{source}"
            );
        }
    }
}

#[test]
fn versions_with_the_same_java_form_keep_their_ids() {
    let (mut registry, texts) = (
        Registry::default(),
        [
            (1, r#"{"type": "long", "doc": "a"}"#),
            (2, r#"{"type": "long"}"#),
        ],
    );
    registry
        .send("PUT /mode", json!({"mode": "IMPORT"}))
        .unwrap();
    for (id, text) in texts {
        registry
            .register("s", json!({"schema": text, "id": id}))
            .unwrap();
    }
    registry
        .send("PUT /mode", json!({"mode": "READWRITE"}))
        .unwrap();
    for (id, text) in texts.map(|(id, text)| (id, text.replace(' ', ""))) {
        assert_eq!(look_up(&mut registry, &text), Some(id));
        assert_eq!(registry.register("s", json!({"schema": text})), Ok(id));
    }
}

#[test]
fn no_setting_or_tag_is_dropped() {
    let mut registry = Registry::default();
    for (name, value, is_accepted) in [
        ("compatibilityPolicy", json!("LENIENT"), false),
        ("validateRules", json!(true), false),
        ("normalise", json!(true), false),
        ("compatibilityPolicy", json!("STRICT"), true),
        ("validateRules", json!(false), true),
        ("alias", Value::Null, true),
    ] {
        let result = registry.send("PUT /config", json!({"compatibility": "FULL", name: value}));
        assert_eq!(result.is_ok(), is_accepted, "{name}");
    }
    let tagged = json!({"schema": "\"int\"", "schemaTagsToAdd": [{"tags": ["PII"]}]});
    assert_eq!(registry.register("s", tagged), Err(42205));
}
