//! Records whose values are the application's own types.
//!
//! `registry` resolves schemas and frames values as Confluent's serializers do, for `protobuf` and `avro`.

#[cfg(feature = "avro")]
mod avro;
#[cfg(feature = "json")]
mod json;
#[cfg(feature = "protobuf")]
mod protobuf;
#[cfg(any(feature = "avro", feature = "protobuf"))]
mod registry;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::client::Client;
use crate::consumer::ConsumedRecord;
use crate::error::{Error, HandlerError, Result};
use crate::process::ProcessOptions;
use crate::producer::{Delivery, Producer, ProducerRecord};

#[cfg(any(feature = "avro", feature = "protobuf"))]
pub use registry::Schema;

/// Converts between a type and a record's value, which is `None` for a tombstone.
trait Conversion<T>: Send + Sync {
    fn encode<'a>(&'a self, topic: &'a str, value: &'a T) -> BoxFuture<'a, Result<Option<Bytes>>>;
    fn decode<'a>(&'a self, value: Option<&'a [u8]>) -> BoxFuture<'a, Result<T>>;
}

fn present(value: Option<&[u8]>) -> Result<&[u8]> {
    value.ok_or_else(|| {
        undecodable("the record has no value; `Format::optional` accepts tombstones")
    })
}

fn unencodable(error: impl fmt::Display) -> Error {
    let message = format!("cannot encode the value: {error}");
    Error::InvalidRecord { message }
}

fn undecodable(error: impl fmt::Display) -> Error {
    let message = error.to_string();
    Error::Undecodable { message }
}

/// A missing permission or an outage of the registry must not make every record a dead letter.
fn blame(error: Error) -> HandlerError {
    match error {
        Error::Undecodable { .. } => HandlerError::permanent(error),
        _ => HandlerError::unavailable(error),
    }
}

/// How values of type `T` are stored in records. Clones share their cached schemas. See the
/// [guide](crate#typed-records).
pub struct Format<T>(Arc<dyn Conversion<T>>);

impl<T> Clone for Format<T> {
    fn clone(&self) -> Self {
        Format(Arc::clone(&self.0))
    }
}

impl<T> fmt::Debug for Format<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Format<{}>", std::any::type_name::<T>())
    }
}

impl<T: Send + Sync + 'static> Format<T> {
    /// Stores `None` as a tombstone, and reads a tombstone as `None`.
    pub fn optional(self) -> Format<Option<T>> {
        Format(Arc::new(Optional(self)))
    }

    /// Returns a record with this value, to which a key and headers can be added. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::InvalidRecord`] if the value does not fit the schema, [`Error::Registry`], and the errors of a call.
    pub async fn record(&self, topic: &str, value: &T) -> Result<ProducerRecord> {
        let mut record = ProducerRecord::new(topic);
        record.value = self.0.encode(topic, value).await?;
        Ok(record)
    }

    /// Decodes a record's value. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Undecodable`] if the record is at fault. Any other error means that the registry cannot be asked.
    pub async fn decode(&self, record: &ConsumedRecord) -> Result<T> {
        self.0.decode(record.value.as_deref()).await
    }
}

struct Optional<T>(Format<T>);

impl<T: Send + Sync> Conversion<Option<T>> for Optional<T> {
    fn encode<'a>(
        &'a self,
        topic: &'a str,
        value: &'a Option<T>,
    ) -> BoxFuture<'a, Result<Option<Bytes>>> {
        match value {
            Some(value) => self.0.0.encode(topic, value),
            None => async { Ok(None) }.boxed(),
        }
    }

    fn decode<'a>(&'a self, value: Option<&'a [u8]>) -> BoxFuture<'a, Result<Option<T>>> {
        match value {
            Some(_) => self
                .0
                .0
                .decode(value)
                .map(|decoded| decoded.map(Some))
                .boxed(),
            None => async { Ok(None) }.boxed(),
        }
    }
}

/// Sends values of one type to one topic, through the [`Producer`] that has created it.
#[derive(Debug)]
pub struct TypedProducer<T> {
    producer: Producer,
    topic: Arc<str>,
    format: Format<T>,
}

impl<T> Clone for TypedProducer<T> {
    fn clone(&self) -> Self {
        self.producer
            .typed(Arc::clone(&self.topic), self.format.clone())
    }
}

impl<T: Send + Sync + 'static> TypedProducer<T> {
    /// Encodes the value, and then does what [`Producer::send`] does. [`Format::record`] builds records without
    /// a key, with headers, or for a transaction.
    ///
    /// # Errors
    /// Those of [`Format::record`] and [`Producer::send`].
    pub async fn send(&self, key: impl AsRef<[u8]>, value: &T) -> Result<Delivery> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let record = self.format.record(&self.topic, value).await?;
        self.producer.send(record.with_key(key)).await
    }
}

impl Producer {
    /// Returns a handle that sends values of type `T` to a topic. This producer flushes and closes it.
    pub fn typed<T>(&self, topic: impl Into<Arc<str>>, format: Format<T>) -> TypedProducer<T> {
        TypedProducer {
            producer: self.clone(),
            topic: topic.into(),
            format,
        }
    }
}

impl Client {
    /// Like [`process`](Self::process), but the handler also gets the decoded value. A record that cannot be
    /// decoded fails at once, without a call of the handler.
    ///
    /// # Errors
    /// Those of [`process`](Self::process).
    pub async fn process_typed<T, F, E>(
        &self,
        options: impl Into<ProcessOptions>,
        format: Format<T>,
        shutdown: impl Future,
        handler: impl Fn(T, ConsumedRecord) -> F + Send + Sync + 'static,
    ) -> Result<()>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError> + 'static,
    {
        let shared = Arc::new((format, handler));
        let decode_and_handle = move |record| {
            let shared = Arc::clone(&shared);
            async move {
                let value = shared.0.decode(&record).await.map_err(blame)?;
                (shared.1)(value, record).await.map_err(HandlerError::of)
            }
        };
        self.process(options, shutdown, decode_and_handle).await
    }
}
