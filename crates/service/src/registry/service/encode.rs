//! Encodes JSON for the HTTP API, with the caller's permissions.

use std::sync::Arc;

use timberline_config as config;
use timberline_proto::error::{ApiError, Reason};
use timberline_schema::{AvroEncoding, Format, Schema, SchemaId, check_write_rules};

use super::{Registry, Rights};
use crate::registry::Acls;

/// A registered schema.
pub struct Encoder {
    id: i32,
    schema: Arc<Schema>,
    warning: Option<String>,
}

impl Registry {
    pub(crate) async fn encoder(&self, id: i32, acls: Acls) -> Result<Encoder, ApiError> {
        let find = || {
            let rights = Rights(Arc::clone(&acls));
            self.compute(&self.api_workers, move |view| {
                let found = view.state.schema_for(SchemaId::Id(id), &rights);
                found.map(|(id, schema)| (schema, check_write_rules(&view.state.rule_set(id))))
            })
        };
        let found = match find().await {
            Ok(found @ Ok(_)) => found,
            _ => {
                self.catch_up().await?;
                find().await?
            }
        };
        let (schema, rules) = found.map_err(|error| {
            let reason = if error.status() == 403 {
                Reason::PermissionDenied
            } else {
                Reason::InvalidArgument
            };
            ApiError::new(reason, format!("schema {id}: {}", error.message))
        })?;
        let warning = rules.map_err(|error| {
            ApiError::new(Reason::InvalidArgument, format!("schema {id}: {error}"))
        })?;
        Ok(Encoder {
            id,
            schema,
            warning,
        })
    }
}

impl Encoder {
    /// Says which of the schema's rules are not executed.
    pub fn warning(&self) -> Option<String> {
        self.warning
            .as_ref()
            .map(|warning| format!("schema {}: {warning}", self.id))
    }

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
