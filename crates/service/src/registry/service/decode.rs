//! Decodes records for the console, with the caller's permissions.

use std::sync::Arc;
use std::time::Duration;

use timberline_proto::internal::ConsoleDecoded;
use timberline_record::Record;
use timberline_schema::{Envelope, Part};
use tokio::sync::RwLock;

use super::{Registry, Rights, View};
use crate::registry::Acls;

/// Short, because an outage of the registry must not prevent browsing.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Decoder {
    view: Arc<RwLock<View>>,
    rights: Rights,
    /// Why the view may lack schemas.
    outage: Option<String>,
}

/// A key or value, and the header that names its schema.
pub(super) fn part_of(record: &Record, part: Part) -> Option<(&[u8], Option<&[u8]>)> {
    let data = if part == Part::Key {
        &record.key
    } else {
        &record.value
    };
    let header = record
        .headers
        .iter()
        .rfind(|header| header.key == part.header());
    Some((
        data.as_deref()?,
        header.and_then(|header| header.value.as_deref()),
    ))
}

impl Registry {
    /// `None` if the cluster has no registry.
    pub(crate) async fn decoder(&self, acls: Acls) -> Option<Decoder> {
        self.topic_id()?;
        let followed = tokio::time::timeout(CATCH_UP_TIMEOUT, self.catch_up()).await;
        let outage = (!matches!(followed, Ok(Ok(()))))
            .then(|| "the schema registry is unavailable".to_owned());
        Some(Decoder {
            view: Arc::clone(&self.view),
            rights: Rights(acls),
            outage,
        })
    }
}

impl Decoder {
    /// Decodes the key and the value, if they name a schema. Blocking.
    pub(crate) fn decode(&self, record: &Record) -> [Option<ConsoleDecoded>; 2] {
        [Part::Key, Part::Value].map(|part| {
            let (data, header) = part_of(record, part)?;
            let (envelope, mut decoded) = (
                Envelope::open(data, header).ok()?,
                ConsoleDecoded::default(),
            );
            let found = self
                .view
                .blocking_read()
                .state
                .schema_for(envelope.id, &self.rights);
            let json = found
                .map_err(|error| self.outage.clone().unwrap_or(error.message))
                .and_then(|(id, schema)| {
                    decoded.schema_id = id;
                    schema.decode(&envelope).map_err(|error| error.to_string())
                });
            match json {
                Ok(json) => decoded.json = json,
                Err(cause) => decoded.error = format!("schema {}: {cause}", envelope.id),
            }
            Some(decoded)
        })
    }
}
