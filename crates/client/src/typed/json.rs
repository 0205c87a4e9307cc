//! Plain JSON, through serde.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Conversion, Format, present, undecodable, unencodable};
use crate::error::Result;

impl<T: Serialize + DeserializeOwned + Send + Sync> Format<T> {
    /// Plain JSON, without the schema registry.
    pub fn json() -> Format<T> {
        Format(Arc::new(Json))
    }
}

struct Json;

impl<T: Serialize + DeserializeOwned + Send + Sync> Conversion<T> for Json {
    fn encode<'a>(&'a self, _: &'a str, value: &'a T) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move { Ok(Some(serde_json::to_vec(value).map_err(unencodable)?.into())) })
    }

    fn decode<'a>(&'a self, value: Option<&'a [u8]>) -> BoxFuture<'a, Result<T>> {
        Box::pin(async move { serde_json::from_slice(present(value)?).map_err(undecodable) })
    }
}
