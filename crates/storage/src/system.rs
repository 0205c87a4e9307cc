//! What the system offers only through `unsafe`, behind safe types: the one module of the workspace that has it.
#![allow(unsafe_code)]

pub(crate) mod allocator;
pub(crate) mod mapping;
