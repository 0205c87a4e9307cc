//! Encodes JSON for the HTTP API, with the caller's permissions.

use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_schema::{AvroEncoding, Format, Schema, SchemaId};

use super::{Registry, Rights};
use crate::base::config;
use crate::registry::Acls;

/// A registered schema.
pub struct Encoder {
    id: i32,
    schema: Arc<Schema>,
}

impl Registry {
    pub(crate) async fn encoder(&self, id: i32, acls: Acls) -> Result<Encoder, ApiError> {
        let find = || {
            let rights = Rights(Arc::clone(&acls));
            self.compute(&self.api_workers, move |view| {
                view.state.schema_for(SchemaId::Id(id), &rights)
            })
        };
        let found = match find().await {
            Ok(found @ Ok(_)) => found,
            _ => {
                self.catch_up().await?;
                find().await?
            }
        };
        found
            .map(|(id, schema)| Encoder { id, schema })
            .map_err(|error| {
                let reason = if error.status() == 403 {
                    Reason::PermissionDenied
                } else {
                    Reason::InvalidArgument
                };
                ApiError::new(reason, format!("schema {id}: {}", error.message))
            })
    }
}

impl Encoder {
    /// Whether the schema has this `schemaType`.
    pub fn has_type(&self, name: &str) -> bool {
        Format::named(Some(name)) == Some(self.schema.format())
    }

    /// Converts JSON to a key or value that starts with the schema's ID. Blocking.
    ///
    /// # Errors
    /// Why the JSON does not match the schema.
    pub fn encode(
        &self,
        json: &[u8],
        encoding: Option<config::AvroEncoding>,
    ) -> Result<Vec<u8>, String> {
        let encoding = match encoding {
            Some(config::AvroEncoding::Standard) => AvroEncoding::Standard,
            Some(config::AvroEncoding::Text) => AvroEncoding::Text,
            None => AvroEncoding::Unknown,
        };
        self.schema
            .encode_from(encoding, self.id, None, json)
            .map_err(|error| format!("it does not match schema {}: {error}", self.id))
    }
}
