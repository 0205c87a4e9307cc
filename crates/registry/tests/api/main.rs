//! The REST API on a log in memory.
#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod message_indexes;
mod migration;

use serde_json::{Value, json};
use timberline_registry::{Access, Error, Record, Request, Right, State, handle};

#[derive(Default)]
struct Registry {
    state: State,
    log: Vec<Record>,
    /// If set, the caller has rights only on this subject.
    only: Option<&'static str>,
}

impl Access for Registry {
    fn may(&self, right: Right<'_>) -> bool {
        self.only.is_none_or(|only| {
            [
                Right::Read(only),
                Right::Write(only),
                Right::Configure(only),
            ]
            .contains(&right)
        })
    }

    fn require(&self, right: Right<'_>) -> Result<(), Error> {
        self.may(right)
            .ok_or_else(|| Error::forbidden(String::new()))
    }
}

impl Registry {
    fn append(&mut self, record: Record) {
        self.state
            .apply(self.log.len() as i64, &record.key, record.value.as_deref());
        self.log.push(record);
    }

    fn append_lines(&mut self, text: &str) {
        for line in text
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with('{'))
        {
            let (key, value) = line.split_once(' ').unzip();
            self.append(Record {
                key: key.unwrap_or(line).into(),
                value: value.map(Into::into),
            });
        }
    }

    fn send(&mut self, line: &str, body: Value) -> Result<Value, u32> {
        let (method, target) = line.split_once(' ').unwrap();
        let request = Request::new(method, target, true);
        let outcome = handle(&self.state, self, &request, body.to_string().as_bytes())
            .map_err(|error| error.code)?;
        assert!(outcome.records.is_empty() || request.is_change());
        outcome
            .records
            .into_iter()
            .for_each(|record| self.append(record));
        Ok(serde_json::from_str(&outcome.body).unwrap())
    }

    fn call(&mut self, line: &str) -> Result<Value, u32> {
        self.send(line, Value::Null)
    }

    fn register(&mut self, subject: &str, body: Value) -> Result<i64, u32> {
        Ok(
            self.send(&format!("POST /subjects/{subject}/versions"), body)?["id"]
                .as_i64()
                .unwrap(),
        )
    }

    fn purge(&mut self, subject: &str) {
        self.call(&format!("DELETE /subjects/{subject}")).unwrap();
        self.call(&format!("DELETE /subjects/{subject}?permanent=true"))
            .unwrap();
    }

    /// A broker that starts after compaction has also removed the tombstones.
    fn compacted(&self) -> Registry {
        let mut new = Registry::default();
        for (at, record) in self.log.iter().enumerate() {
            if record.value.is_some()
                && self.log[at + 1..]
                    .iter()
                    .all(|later| later.key != record.key)
            {
                new.append(record.clone());
            }
        }
        new
    }
}

fn avro(schema: impl Into<Value>) -> Value {
    json!({"schema": schema.into().to_string()})
}

fn record(fields: Value) -> Value {
    avro(json!({"type": "record", "name": "a.R", "fields": fields}))
}

fn referring_to(subject: &str) -> Value {
    json!({"schema": "[\"a.R\"]", "references": [{"name": "a.R", "subject": subject, "version": 1}]})
}

#[test]
fn the_records_are_those_of_the_fixture() {
    let (mut stored, mut new) = (Registry::default(), Registry::default());
    stored.append_lines(include_str!("../fixtures/schemas-v1.txt"));
    new.register("a", avro("int")).unwrap();
    new.register(
        "b",
        json!({"schemaType": "JSON", "schema": "{}", "metadata": {"properties": {"k": "v"}}}),
    )
    .unwrap();
    new.purge("b");
    new.send("PUT /config", json!({"compatibility": "full"}))
        .unwrap();
    new.send("PUT /mode/a", json!({"mode": "READONLY"}))
        .unwrap();
    assert_eq!(new.log, stored.log);
    assert_eq!(
        stored.call("GET /config"),
        Ok(json!({"compatibilityLevel": "FULL"}))
    );
    assert_eq!(stored.register("a", avro("int")), Ok(1));
    assert_eq!(stored.register("a", avro("long")), Err(42205));
}

#[test]
fn avro_primitive_and_namespace_spellings_share_an_id() {
    let mut registry = Registry::default();
    let field = json!({"name": "f", "type": ["int", "a.R"]});
    let other = json!({"namespace": "a", "name": "R", "type": "record", "fields": [{"type": [{"type": "int"}, "R"], "name": "f"}]});
    assert_eq!(registry.register("a", record(json!([field]))), Ok(1));
    assert_eq!(registry.register("b", avro(other)), Ok(1));
    assert_eq!(
        registry.register(
            "a",
            record(json!([{"name": "f", "type": ["int", "R"], "doc": "x"}]))
        ),
        Ok(2)
    );
}

#[test]
fn normalization_sorts_protobuf_fields_but_not_avro_fields() {
    let mut registry = Registry::default();
    let proto =
        |body| json!({"schemaType": "PROTOBUF", "schema": format!("syntax = \"proto3\"; {body}")});
    let (a, b) = (
        json!({"name": "a", "type": "int"}),
        json!({"name": "b", "type": "int"}),
    );
    for (subject, body, id) in [
        (
            "p",
            proto("message A { B a = 1; B b = 2; } message B {}"),
            1,
        ),
        (
            "q",
            proto("message A { .B b = 2; /* c */ B a = 1; } message B {}"),
            1,
        ),
        (
            "p",
            proto("message B {} message A { B a = 1; B b = 2; }"),
            2,
        ),
        ("a", record(json!([a, b])), 3),
        ("a", record(json!([b, a])), 4),
    ] {
        assert_eq!(
            registry.send(
                &format!("POST /subjects/{subject}/versions?normalize=true"),
                body
            ),
            Ok(json!({"id": id}))
        );
    }
}

#[test]
fn lookup_ignores_json_key_order() {
    let mut registry = Registry::default();
    let body = |text| json!({"schemaType": "JSON", "schema": text});
    registry
        .register("a", body(r#"{"type":"string","maxLength":1}"#))
        .unwrap();
    assert_eq!(
        registry
            .send(
                "POST /subjects/a",
                body(r#"{"maxLength": 1, "type": "string"}"#)
            )
            .unwrap()["version"],
        1
    );
    assert_eq!(registry.send("POST /subjects/a", body("{}")), Err(40403));
}

#[test]
fn a_missing_reference_is_rejected() {
    let mut registry = Registry::default();
    assert_eq!(registry.register("user", referring_to("base")), Err(42201));
    registry.register("base", record(json!([]))).unwrap();
    assert_eq!(registry.register("user", referring_to("base")), Ok(2));
    assert_eq!(
        registry.call("GET /subjects/base/versions/1/referencedby"),
        Ok(json!([2]))
    );
    assert_eq!(registry.call("DELETE /subjects/base"), Err(42206));
    registry.call("DELETE /subjects/user").unwrap();
    registry.call("DELETE /subjects/base/versions/1").unwrap();
    assert_eq!(
        registry.call("DELETE /subjects/base?permanent=true"),
        Err(42206)
    );
    assert!(registry.compacted().state.schema(2).is_ok());
}

#[test]
fn deleted_ids_are_not_reused_after_compaction() {
    let mut registry = Registry::default();
    registry.append_lines(
        r#"{"subject":"a","version":1,"magic":1,"keytype":"SCHEMA"} {"id":7,"schema":"\"int\""}"#,
    );
    assert_eq!(
        registry.call("DELETE /subjects/a?permanent=true"),
        Err(40405)
    );
    registry.purge("a");
    let mut registry = registry.compacted();
    assert_eq!(registry.call("GET /schemas/ids/7"), Err(40403));
    assert_eq!(registry.register("a", avro("long")), Ok(8));
    assert_eq!(
        registry.compacted().call("GET /subjects/a/versions"),
        Ok(json!([1]))
    );
}

#[test]
fn a_transitive_level_covers_all_versions() {
    for (level, expected) in [
        ("BACKWARD", Ok(3)),
        ("BACKWARD_TRANSITIVE", Err(409)),
        ("FORWARD_TRANSITIVE", Ok(3)),
    ] {
        let mut registry = Registry::default();
        registry
            .send("PUT /config/a", json!({"compatibility": level}))
            .unwrap();
        registry.register("a", record(json!([]))).unwrap();
        registry
            .register(
                "a",
                record(json!([{"name": "f", "type": "int", "default": 0}])),
            )
            .unwrap();
        let third = record(json!([{"name": "f", "type": "int"}]));
        assert_eq!(
            registry.send("POST /compatibility/subjects/a/versions", third.clone()),
            Ok(json!({"is_compatible": expected.is_ok()}))
        );
        assert_eq!(registry.register("a", third), expected);
    }
}

#[test]
fn an_import_keeps_ids_and_replaces_nothing() {
    let mut registry = Registry::default();
    let body = |id, version, schema| json!({"id": id, "version": version, "schema": schema});
    assert_eq!(registry.register("a", body(9, 4, "\"int\"")), Err(42205));
    registry
        .send("PUT /mode", json!({"mode": "IMPORT", "maxId": 20}))
        .unwrap();
    assert_eq!(registry.register("a", body(9, 4, "\"int\"")), Ok(9));
    assert_eq!(registry.register("a", body(5, 2, "unparsable")), Ok(5));
    assert_eq!(registry.register("b", body(9, 1, "\"long\"")), Err(42205));
    assert_eq!(registry.register("a", body(10, 4, "\"long\"")), Err(42205));
    registry.call("DELETE /mode").unwrap();
    assert_eq!(registry.register("a", avro("long")), Ok(21));
    assert_eq!(
        registry.call("GET /subjects/a/versions"),
        Ok(json!([2, 4, 5]))
    );
    assert_eq!(
        registry.send("PUT /mode", json!({"mode": "IMPORT"})),
        Err(42205)
    );
}

#[test]
fn unsupported_records_are_reported_until_they_are_deleted() {
    let mut registry = Registry::default();
    let key = r#"{"keytype":"SCHEMA","subject":":.other:a","version":1}"#;
    registry.append_lines(&format!(r#"{key} {{"id":1,"schema":"\"int\""}}"#));
    assert_eq!(
        registry.state.summary().first_unsupported.unwrap(),
        "offset 0: contexts are not supported"
    );
    assert_eq!(registry.call("GET /schemas/ids/1"), Err(40403));
    registry.append_lines(key);
    assert_eq!(registry.state.summary().unsupported_records, 0);
}

#[test]
fn a_caller_sees_only_its_subjects() {
    let mut registry = Registry::default();
    registry.register("secret", record(json!([]))).unwrap();
    registry.register("other", avro("int")).unwrap();
    registry.only = Some("own");
    assert_eq!(registry.register("own", referring_to("secret")), Err(40301));
    assert_eq!(registry.register("own", avro("int")), Ok(2));
    for list in ["GET /subjects", "GET /schemas/ids/2/subjects"] {
        assert_eq!(registry.call(list), Ok(json!(["own"])));
    }
    for denied in [
        "GET /schemas/ids/1",
        "GET /subjects/secret/versions/1/schema",
        "GET /subjects/none/versions",
        "DELETE /subjects/own",
        "DELETE /config",
        "PUT /mode/own?force=true",
    ] {
        assert_eq!(
            registry.send(denied, json!({"mode": "IMPORT"})),
            Err(40301),
            "{denied}"
        );
    }
}

#[test]
fn a_direct_reference_takes_precedence_over_an_indirect_one() {
    let mut registry = Registry::default();
    registry.register("base", record(json!([]))).unwrap();
    registry
        .register(
            "base",
            record(json!([{"name": "f", "type": "int", "default": 0}])),
        )
        .unwrap();
    registry.register("user", referring_to("base")).unwrap();
    let references = json!([{"name": "u", "subject": "user", "version": 1}, {"name": "a.R", "subject": "base", "version": 2}]);
    assert_eq!(
        registry.register(
            "top",
            json!({"schema": "\"a.R\"", "references": references})
        ),
        Ok(4)
    );
    assert!(
        registry
            .state
            .schema(4)
            .unwrap()
            .encode(4, None, br#"{"f":1}"#)
            .is_ok()
    );
}

#[test]
fn a_version_never_gets_another_schema_with_its_id() {
    let mut registry = Registry::default();
    let key = |subject| json!({"keytype": "SCHEMA", "subject": subject, "version": 1});
    for (subject, union) in [("a", ["int", "null"]), ("b", ["null", "int"])] {
        registry.append_lines(&format!(
            "{} {}",
            key(subject),
            json!({"id": 1, "schema": json!(union).to_string()})
        ));
    }
    assert_eq!(registry.state.summary().unsupported_records, 1);
    assert_eq!(registry.call("GET /subjects/b/versions/1"), Err(40401));
    registry.append_lines(&key("a").to_string());
    assert_eq!(registry.state.summary().unsupported_records, 0);
    assert_eq!(
        registry.call("GET /subjects/b/versions/1/schema"),
        Ok(json!(["null", "int"]))
    );

    registry.append_lines(&key("b").to_string());
    registry
        .state
        .reservation(0)
        .into_iter()
        .for_each(|record| registry.append(record));
    assert_eq!(registry.state.reservation(0), []);
    assert_eq!(registry.compacted().register("c", avro("int")), Ok(2));
}

fn stored(subject: &str, schema: &str) -> String {
    format!(
        "{} {}\n",
        json!({"keytype": "SCHEMA", "subject": subject, "version": 1}),
        json!({"id": 1, "schema": json!(schema).to_string()})
    )
}

#[test]
fn an_id_with_two_schemas_prevents_even_a_forced_promotion() {
    let mut registry = Registry::default();
    registry.append_lines(&(stored("a", "int") + &stored("b", "long")));
    assert!(
        registry
            .state
            .promotion_problem(true)
            .unwrap()
            .contains("offset 1")
    );
    assert_eq!(registry.state.reservation(0), []);
}

#[test]
fn a_cleared_version_does_not_return_after_compaction() {
    let mut registry = Registry::default();
    registry.append_lines(
        r#"{"keytype":"SCHEMA","subject":"a","version":2} {"id":1,"schema":"\"int\""}"#,
    );
    registry.call("DELETE /subjects/a").unwrap();
    registry.append_lines(r#"{"keytype":"CLEAR_SUBJECT","subject":"a"} {}"#);
    for record in registry.state.reservation(0) {
        registry.append(record);
    }
    assert_eq!(registry.register("a", avro("long")), Ok(2));
    registry.call("DELETE /subjects/a").unwrap();
    assert_eq!(registry.compacted().call("GET /subjects"), Ok(json!([])));
}

#[test]
fn a_replaced_schema_is_reported_until_its_record_is_repeated() {
    let mut registry = Registry::default();
    for (schema, count) in [("int", 0), ("long", 1), ("long", 0)] {
        registry.append_lines(&stored("a", schema));
        assert_eq!(registry.state.summary().unsupported_records, count);
    }
}

#[test]
fn an_ambiguous_json_reference_is_rejected() {
    let mut registry = Registry::default();
    let body = |schema: Value, references: &[(&str, &str)]| {
        let references = references
            .iter()
            .map(|(name, subject)| json!({"name": name, "subject": subject, "version": 1}));
        json!({"schemaType": "JSON", "schema": schema.to_string(), "references": Vec::from_iter(references)})
    };
    for (user, kind) in [("a", "string"), ("b", "integer")] {
        registry
            .register(kind, body(json!({"type": kind}), &[]))
            .unwrap();
        registry
            .register(user, body(json!({"$ref": "common"}), &[("common", kind)]))
            .unwrap();
    }
    assert_eq!(
        registry.register("both", body(json!({}), &[("a", "a"), ("b", "b")])),
        Err(42201)
    );
}

#[test]
fn compaction_changes_nothing_after_a_takeover() {
    let a = stored("a", "int");
    let (key, _) = a.split_once(' ').unwrap();
    let deletion = r#"{"keytype":"DELETE_SUBJECT","subject":"b"} {"version":1}"#;
    for later in [
        format!("{key} malformed"),
        format!("{key} {{}}"),
        r#"{"version":1,"subject":"a","keytype":"SCHEMA"}"#.to_owned(),
        format!("{}{deletion}\n{key}", stored("b", "long")),
    ] {
        let mut registry = Registry::default();
        registry.append_lines(&format!("{a}{later}"));
        for record in registry.state.reservation(0) {
            registry.append(record);
        }
        assert_eq!(registry.state.reservation(0), [], "{later}");
        for mut one in [registry.compacted(), registry] {
            assert_eq!(one.call("GET /subjects"), Ok(json!([])), "{later}");
            assert_eq!(one.register("c", avro("float")), Ok(2), "{later}");
        }
    }
}

#[test]
fn a_referenced_version_number_is_not_assigned_again() {
    let (mut registry, mut body) = (Registry::default(), referring_to("gone"));
    body["id"] = 1.into();
    registry.append_lines(&format!(
        r#"{{"keytype":"SCHEMA","subject":"a","version":1}} {body}"#
    ));
    registry.register("gone", record(json!([]))).unwrap();
    assert_eq!(registry.call("GET /subjects/gone/versions"), Ok(json!([2])));
}

#[test]
fn a_deleted_guid_does_not_get_other_references() {
    let mut registry = Registry::default();
    let [first, second] = [4, 8].map(|size| {
        let fixed = json!({"type": "fixed", "name": "F", "size": size});
        registry
            .register("f", json!({"schema": fixed.to_string()}))
            .unwrap();
        let references = json!([{"name": "F", "subject": "f", "version": 1}]);
        registry
            .register("a", json!({"schema": r#"["F"]"#, "references": references}))
            .unwrap();
        let request = Request::new("GET", "/subjects/a/versions/1", false);
        let found = handle(&registry.state, &registry, &request, &[]).unwrap();
        registry.purge("a");
        registry.purge("f");
        serde_json::from_str::<Value>(&found.body).unwrap()["guid"].clone()
    });
    assert_ne!(first, second);
}

#[test]
fn an_earlier_version_is_compared_with_the_latest() {
    let mut registry = Registry::default();
    let [int, long] = [r#""int""#, r#""long""#].map(|schema| json!({"schema": schema}));
    registry.register("a", int.clone()).unwrap();
    registry.register("a", long).unwrap();
    let result = registry.send("POST /compatibility/subjects/a/versions", int);
    assert_eq!(result, Ok(json!({"is_compatible": false})));
}

#[test]
fn a_lost_reference_is_reported() {
    let mut registry = Registry::default();
    registry
        .register(
            "f",
            json!({"schema": r#"{"type":"fixed","name":"F","size":1}"#}),
        )
        .unwrap();
    let references = json!([{"name": "F", "subject": "f", "version": 1}]);
    registry
        .register("a", json!({"schema": r#"["F"]"#, "references": references}))
        .unwrap();
    assert_eq!(registry.state.summary().first_unsupported, None);
    registry.append_lines(r#"{"keytype":"SCHEMA","subject":"f","version":1,"magic":1}"#);
    assert!(
        registry
            .state
            .summary()
            .first_unsupported
            .unwrap()
            .starts_with("schema 2")
    );
}
