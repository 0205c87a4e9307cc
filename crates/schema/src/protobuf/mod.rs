//! Protocol Buffers, parsed by `protox-parse` and resolved by `prost-reflect`.

mod built_in;
mod compatibility;
mod maps;
mod options;
mod parse;
mod payload;
mod print;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::FileDescriptor;

pub(crate) struct Protobuf {
    pub(crate) text: String,
    file: FileDescriptor,
    /// The declarations as they were written, if `file` lacks their custom options.
    unresolved: Option<Vec<u8>>,
}

impl Protobuf {
    pub(crate) fn qualified_text(&self, is_sorted: bool) -> String {
        self.unresolved.as_ref().map_or_else(
            || print::file(&self.file, None, is_sorted),
            |bytes| STANDARD.encode(bytes),
        )
    }

    pub(crate) fn has_undeclared_options(&self) -> bool {
        self.unresolved.is_some()
    }

    pub(crate) fn serialized(&self) -> String {
        STANDARD.encode(self.file.encode_to_vec())
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let files = self.file.parent_pool().file_descriptor_protos();
        files.map(|file| 4096 + 50 * file.encoded_len()).sum()
    }
}
