//! Stored formats and the values that they encode. See `docs/storage-format.md`.

pub(crate) mod cache_list;
pub(crate) mod codec;
pub(crate) mod decision;
pub(crate) mod effects;
pub(crate) mod file_header;
pub(crate) mod footer;
pub(crate) mod frame;
pub(crate) mod index;
pub(crate) mod journal;
pub(crate) mod kind;
pub(crate) mod manifest;
pub(crate) mod marker;
pub(crate) mod membership;
pub(crate) mod position;
pub(crate) mod producers;
pub(crate) mod ranges;
pub(crate) mod scan;
pub(crate) mod table;
pub(crate) mod terms;
pub(crate) mod tier;
