//! The records of the registry's topic. See `docs/storage-format.md`.

use serde_json::{Value, json};
use timberline_schema::{SchemaId, excerpt};

use crate::definition::{Definition, parse_guid};
use crate::settings::{Config, LEVEL, LEVELS, MODES, is_in_context, one_of};

/// The subject of the `NOOP` record that keeps the highest ID. Other registries ignore it.
const HIGHEST_ID: &str = "__timberline_highest_id";

/// A record to append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// JSON.
    pub key: Vec<u8>,
    /// JSON, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
}

/// What a record's key identifies. Registries spell the same key in different ways.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Schema(String, i32),
    /// `None` is the global scope.
    Config(Option<String>),
    Mode(Option<String>),
    DeleteSubject(String),
    ClearSubject(Option<String>),
    HighestId,
    Noop,
}

/// The value of a `SCHEMA` record.
pub(crate) struct Registration {
    pub(crate) id: i32,
    /// Stored only if it is not the definition's own, as after an import.
    pub(crate) guid: Option<u128>,
    /// Whether the schema has Protobuf maps and is known to come from another registry, whose
    /// message indexes it keeps. Its record then states the GUID, although that can be computed.
    pub(crate) has_foreign_maps: bool,
    pub(crate) definition: Definition,
    pub(crate) is_deleted: bool,
}

pub(crate) fn number(json: &Value, name: &str) -> Result<i32, String> {
    let number = json[name]
        .as_u64()
        .and_then(|number| i32::try_from(number).ok());
    number.ok_or_else(|| format!("`{name}` is not a valid number"))
}

impl Key {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Key, String> {
        let json: Value = serde_json::from_slice(bytes).map_err(|_| "the key is not JSON")?;
        let scope = json["subject"].as_str().map(str::to_owned);
        let subject = || scope.clone().ok_or("the key has no subject");
        Ok(match json["keytype"].as_str().unwrap_or_default() {
            "NOOP" if scope.as_deref() == Some(HIGHEST_ID) => Key::HighestId,
            "NOOP" => Key::Noop,
            _ if scope.as_deref().is_some_and(is_in_context) => {
                return Err("contexts are not supported".to_owned());
            }
            "SCHEMA" => Key::Schema(subject()?, number(&json, "version")?),
            "CONFIG" => Key::Config(scope),
            "MODE" => Key::Mode(scope),
            "DELETE_SUBJECT" => Key::DeleteSubject(subject()?),
            "CLEAR_SUBJECT" => Key::ClearSubject(scope),
            other => {
                return Err(format!(
                    "the key type `{}` is not supported",
                    excerpt(other)
                ));
            }
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let plain = |kind: &str, subject: Option<&str>| {
            let subject = Value::from(subject);
            format!(r#"{{"keytype":"{kind}","subject":{subject},"magic":0}}"#)
        };
        let json = match self {
            Key::Schema(subject, version) => {
                let subject = Value::from(subject.as_str());
                format!(
                    r#"{{"keytype":"SCHEMA","subject":{subject},"version":{version},"magic":1}}"#
                )
            }
            Key::Config(scope) => plain("CONFIG", scope.as_deref()),
            Key::Mode(scope) => plain("MODE", scope.as_deref()),
            Key::DeleteSubject(subject) => plain("DELETE_SUBJECT", Some(subject)),
            Key::ClearSubject(scope) => plain("CLEAR_SUBJECT", scope.as_deref()),
            Key::HighestId => plain("NOOP", Some(HIGHEST_ID)),
            Key::Noop => plain("NOOP", None),
        };
        json.into_bytes()
    }
}

impl Registration {
    pub(crate) fn decode(json: &Value) -> Result<Registration, String> {
        let (id, guid) = (
            number(json, "id")?,
            json["guid"].as_str().and_then(parse_guid),
        );
        let definition = Definition::from_json(json).map_err(|error| error.message)?;
        Ok(Registration {
            id,
            guid,
            has_foreign_maps: definition.has_maps() && guid == Some(definition.guid()),
            definition,
            is_deleted: json["deleted"] == true,
        })
    }

    pub(crate) fn encode(&self, subject: &str, version: i32) -> Value {
        let mut json = json!({"subject": subject, "version": version, "id": self.id});
        let computed = self.definition.guid();
        let guid = self.guid.unwrap_or(computed);
        if guid != computed || self.has_foreign_maps {
            json["guid"] = SchemaId::Guid(guid).to_string().into();
        }
        for (name, value) in self.definition.to_json() {
            json[name] = value;
        }
        json["deleted"] = self.is_deleted.into();
        json
    }
}

pub(crate) fn decode_config(json: &Value) -> Result<Config, String> {
    let mut config = json
        .as_object()
        .cloned()
        .ok_or("the value is not an object")?;
    config.retain(|name, value| {
        !value.is_null() && !["subject", "offset", "ts"].contains(&name.as_str())
    });
    if let Some(level) = config.get_mut(LEVEL) {
        *level = one_of(&LEVELS, level)
            .ok_or("the compatibility level is unknown")?
            .into();
    }
    Ok(config)
}

pub(crate) fn decode_mode(json: &Value) -> Result<&'static str, String> {
    Ok(one_of(&MODES, &json["mode"]).ok_or("the mode is unknown")?)
}
