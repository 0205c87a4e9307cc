//! Protobuf through the registry. The frame is followed by the message's path in its schema: a count and that
//! many indexes, all in zigzag encoding. The path of the first message is abbreviated to a count of 0.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};
use prost_types::{DescriptorProto, FileDescriptorProto};

use super::registry::{Cache, Registry, Schema, Unusable, unframe};
use super::{Conversion, Format, present, undecodable, unencodable};
use crate::client::Client;
use crate::error::Result;

impl<T: Message + Default + 'static> Format<T> {
    /// Protobuf with a schema ID, as Confluent's serializers write it. `message` is the name of `T` in the
    /// schema, such as `Order` or `Order.Line`; a record with another message cannot be decoded.
    pub fn protobuf(
        client: &Client,
        message: impl Into<String>,
        schema: impl Into<Schema>,
    ) -> Format<T> {
        Format(Arc::new(Protobuf {
            registry: Registry::new(client, "PROTOBUF", schema.into()),
            message: message.into(),
            paths: Cache::default(),
        }))
    }
}

struct Protobuf {
    registry: Registry,
    message: String,
    /// The message's path in each schema, in zigzag encoding.
    paths: Cache<u32, Vec<u64>>,
}

fn path_of(mut messages: &[DescriptorProto], name: &str) -> Option<Vec<u64>> {
    let step = |part| {
        let index = messages.iter().position(|message| message.name() == part)?;
        messages = &messages[index].nested_type;
        Some(2 * index as u64)
    };
    name.split('.').map(step).collect()
}

impl Protobuf {
    async fn path(&self, id: u32) -> Result<Arc<Vec<u64>>, Unusable> {
        let load = async {
            let found = self.registry.schema(id, "?format=serialized").await?;
            let bytes = BASE64_STANDARD.decode(found.schema).ok();
            let file = bytes.and_then(|bytes| FileDescriptorProto::decode(&bytes[..]).ok());
            let file =
                file.ok_or_else(|| Unusable::Schema(format!("schema {id} has no descriptor")))?;
            let name = self.message.strip_prefix(&format!("{}.", file.package()));
            path_of(&file.message_type, name.unwrap_or(&self.message)).ok_or_else(|| {
                Unusable::Schema(format!("schema {id} has no message `{}`", self.message))
            })
        };
        self.paths.get(id, load).await
    }
}

/// Reads a message's path, and returns whether it is the expected one.
fn has_path(bytes: &mut &[u8], expected: &[u64]) -> bool {
    match decode_varint(bytes) {
        Ok(0) => expected == [0],
        count => {
            count == Ok(2 * expected.len() as u64)
                && expected
                    .iter()
                    .all(|index| decode_varint(bytes) == Ok(*index))
        }
    }
}

impl<T: Message + Default + 'static> Conversion<T> for Protobuf {
    fn encode<'a>(&'a self, topic: &'a str, value: &'a T) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move {
            let (id, mut bytes) = self.registry.frame(topic).await?;
            let path = self.path(id).await.map_err(Unusable::for_writing)?;
            if path[..] != [0] {
                encode_varint(2 * path.len() as u64, &mut bytes);
            }
            path.iter()
                .for_each(|index| encode_varint(*index, &mut bytes));
            value.encode(&mut bytes).map_err(unencodable)?;
            Ok(Some(bytes.into()))
        })
    }

    fn decode<'a>(&'a self, value: Option<&'a [u8]>) -> BoxFuture<'a, Result<T>> {
        Box::pin(async move {
            let (id, mut bytes) = unframe(present(value)?)?;
            let path = self.path(id).await.map_err(Unusable::for_reading)?;
            if !has_path(&mut bytes, &path) {
                return Err(undecodable(format!(
                    "it is another message of schema {id} than `{}`",
                    self.message
                )));
            }
            T::decode(bytes).map_err(undecodable)
        })
    }
}
