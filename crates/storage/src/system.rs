//! Safe wrappers for system facilities. This is the only module in the workspace with `unsafe`
//! code.
#![allow(unsafe_code)]

pub(crate) mod mapping;
pub(crate) mod resolver;
pub(crate) mod seccomp;
pub(crate) mod zero_copy;
