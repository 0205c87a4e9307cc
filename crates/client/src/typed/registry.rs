//! Finds schemas in the cluster's registry, and frames values: a zero byte, and the schema's ID in four bytes.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::undecodable;
use crate::admin::Admin;
use crate::client::Client;
use crate::error::{Error, Result};

const NOT_FOUND: u32 = 404;
/// A cache is emptied when it has this many schemas.
const CACHED_MAX: usize = 1_000;

/// The schema with which a [`Format`](super::Format) writes. A topic's subject is `TOPIC-value`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Schema {
    /// This schema, which is registered unless the subject has it. It cannot refer to other subjects.
    Text(String),
    /// The subject's latest version at the time of the first record. Nothing is registered.
    Latest,
}

impl<S: Into<String>> From<S> for Schema {
    fn from(text: S) -> Schema {
        Schema::Text(text.into())
    }
}

/// A schema as the registry returns it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Registered {
    pub(super) schema: String,
    /// Absent for Avro.
    schema_type: Option<String>,
    #[serde(default)]
    #[cfg(feature = "avro")]
    pub(super) references: Vec<Reference>,
}

#[cfg(feature = "avro")]
#[derive(Clone, Deserialize, PartialEq)]
pub(super) struct Reference {
    subject: String,
    version: i32,
}

#[derive(Deserialize)]
struct Identified {
    id: u32,
}

/// Why a schema cannot be used.
pub(super) enum Unusable {
    Call(Error),
    Schema(String),
}

impl From<Error> for Unusable {
    fn from(error: Error) -> Unusable {
        Unusable::Call(error)
    }
}

impl Unusable {
    pub(super) fn for_writing(self) -> Error {
        match self {
            Unusable::Call(error) => error,
            Unusable::Schema(cause) => super::unencodable(cause),
        }
    }

    pub(super) fn for_reading(self) -> Error {
        match self {
            Unusable::Call(
                error @ Error::Registry {
                    status: NOT_FOUND, ..
                },
            ) => undecodable(error),
            Unusable::Call(error) => error,
            Unusable::Schema(cause) => undecodable(cause),
        }
    }
}

/// Loads each value once, however many tasks need it. Failures are not kept.
pub(super) struct Cache<K, V> {
    values: parking_lot::RwLock<HashMap<K, Arc<V>>>,
    loading: Mutex<()>,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Cache {
            values: Default::default(),
            loading: Mutex::new(()),
        }
    }
}

impl<K: Eq + Hash, V> Cache<K, V> {
    pub(super) async fn get<E>(
        &self,
        key: K,
        load: impl Future<Output = Result<V, E>>,
    ) -> Result<Arc<V>, E> {
        let known = || self.values.read().get(&key).cloned();
        if let Some(value) = known() {
            return Ok(value);
        }
        let _loading = self.loading.lock().await;
        if let Some(value) = known() {
            return Ok(value);
        }
        let value = Arc::new(load.await?);
        let mut values = self.values.write();
        if values.len() >= CACHED_MAX {
            values.clear();
        }
        values.insert(key, Arc::clone(&value));
        Ok(value)
    }
}

/// The registry, for schemas of one type.
pub(super) struct Registry {
    admin: Admin,
    schema_type: &'static str,
    schema: Schema,
    ids: Cache<String, u32>,
}

fn subject_path(subject: &str) -> String {
    format!(
        "/subjects/{}",
        utf8_percent_encode(subject, NON_ALPHANUMERIC)
    )
}

impl Registry {
    pub(super) fn new(client: &Client, schema_type: &'static str, schema: Schema) -> Registry {
        Registry {
            admin: client.admin(),
            schema_type,
            schema,
            ids: Cache::default(),
        }
    }

    async fn call<R: DeserializeOwned>(&self, path: &str, body: Option<&Value>) -> Result<R> {
        let method = if body.is_some() { "POST" } else { "GET" };
        let body = body.map(Value::to_string).unwrap_or_default();
        let response = self.admin.call_registry(method, path, body.into()).await?;
        if response.status != 200 {
            return Err(Error::Registry {
                request: format!("{method} {path}"),
                status: response.status,
                message: String::from_utf8_lossy(&response.body).into_owned(),
            });
        }
        serde_json::from_slice(&response.body).map_err(|error| Error::Protocol {
            message: format!("the registry's response to {path} is invalid: {error}"),
        })
    }

    /// Returns the ID of the schema for a topic's values, and the frame that precedes them.
    pub(super) async fn frame(&self, topic: &str) -> Result<(u32, Vec<u8>)> {
        let id = *self.ids.get(topic.to_owned(), self.find_id(topic)).await?;
        Ok((id, [&[0][..], &id.to_be_bytes()].concat()))
    }

    async fn find_id(&self, topic: &str) -> Result<u32> {
        let subject = subject_path(&format!("{topic}-value"));
        let found: Identified = match &self.schema {
            Schema::Latest => {
                self.call(&format!("{subject}/versions/latest"), None)
                    .await?
            }
            Schema::Text(text) => {
                // A lookup needs fewer permissions than a registration.
                let body = json!({"schemaType": self.schema_type, "schema": text});
                match self.call(&subject, Some(&body)).await {
                    Err(Error::Registry {
                        status: NOT_FOUND, ..
                    }) => {
                        self.call(&format!("{subject}/versions"), Some(&body))
                            .await?
                    }
                    found => found?,
                }
            }
        };
        Ok(found.id)
    }

    /// Fetches a schema of this registry's type. `query` may select its representation.
    pub(super) async fn schema(&self, id: u32, query: &str) -> Result<Registered, Unusable> {
        let found: Registered = self
            .call(&format!("/schemas/ids/{id}{query}"), None)
            .await?;
        match found.schema_type.as_deref().unwrap_or("AVRO") {
            same if same == self.schema_type => Ok(found),
            other => Err(Unusable::Schema(format!(
                "schema {id} has the type {other}, not {}",
                self.schema_type
            ))),
        }
    }

    #[cfg(feature = "avro")]
    pub(super) async fn referenced(&self, reference: &Reference) -> Result<Registered> {
        let path = format!(
            "{}/versions/{}?deleted=true",
            subject_path(&reference.subject),
            reference.version
        );
        self.call(&path, None).await
    }
}

/// Splits a value into its schema's ID and the rest.
pub(super) fn unframe(value: &[u8]) -> Result<(u32, &[u8])> {
    match *value {
        [0, a, b, c, d, ref rest @ ..] => Ok((u32::from_be_bytes([a, b, c, d]), rest)),
        _ => Err(undecodable(
            "it does not begin with a zero byte and a schema ID",
        )),
    }
}
