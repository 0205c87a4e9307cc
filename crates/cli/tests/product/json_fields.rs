//! Pins the JSON fields on which scripts rely. A command may gain fields, but must keep these.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::harness::{Broker, wait_for};

/// Commands, in the order in which they run, each followed by the paths and types of its fields.
const PINNED: &str = include_str!("../fixtures/json-fields.txt");

fn add_fields(value: &Value, path: &str, fields: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Object(object) => {
            for (name, value) in object {
                add_fields(value, &format!("{path}.{name}"), fields);
            }
            "object"
        }
        Value::Array(items) => {
            for item in items {
                add_fields(item, &format!("{path}[]"), fields);
            }
            "array"
        }
        // Whether a time is known depends on the moment.
        Value::Null | Value::Number(_) if path.ends_with("_ms") => "time",
        Value::Null => "null",
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        Value::String(_) => "string",
    };
    fields.insert(format!("{path}:{kind}"));
}

#[test]
fn commands_keep_their_json_fields() {
    let store = tempfile::tempdir().unwrap();
    let url = format!("tier.url={}", store.path().display());
    let settings = [
        url.as_str(),
        "listen.kafka=127.0.0.1:0",
        "backup.interval=1h",
        "backup.pause_max=1s",
    ];
    let broker = Broker::start_with(&settings.map(|setting| ["--set", setting]).concat());
    wait_for("the first point", || {
        let listed = broker.run(&["backup", "list", "-o", "json"]);
        listed.out.contains("\"number\"").then_some(())
    });
    for case in PINNED.split("\n\n") {
        let (command, pinned) = case.split_once('\n').unwrap();
        let words = Vec::from_iter(command.split(' ').chain(["-o", "json"]));
        let ran = broker.run_with(&words, "record\n");
        assert!([0, 3].contains(&ran.code), "{command}: {}", ran.err);
        let mut fields = BTreeSet::new();
        add_fields(&ran.json(), "", &mut fields);
        let mut missing = Vec::from_iter(pinned.split_whitespace());
        missing.retain(|field| !fields.contains(*field));
        assert!(
            missing.is_empty(),
            "{command} lacks {missing:?}: {}",
            ran.out
        );
    }
}
