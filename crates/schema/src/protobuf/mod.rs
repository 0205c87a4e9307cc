//! Protocol Buffers, parsed by `protox-parse` and resolved by `prost-reflect`.

mod built_in;
mod compatibility;
mod indexes;
mod maps;
mod options;
mod parse;
mod payload;
mod print;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::{DynamicMessage, FileDescriptor, ReflectMessage};
use prost_types::FileDescriptorProto;

use self::indexes::{PLACEHOLDER_SUFFIX, Uncounted};
use self::print::Layout;

pub(crate) struct Protobuf {
    pub(crate) text: String,
    file: FileDescriptor,
    /// The declarations as they were written.
    written: Box<FileDescriptorProto>,
    /// If so, `file` lacks the custom options, and `text` is the unchanged source.
    pub(crate) has_undeclared_options: bool,
    is_from_descriptor: bool,
    uncounted: Uncounted,
}

impl Protobuf {
    fn qualified_text(&self, is_sorted: bool, layout: Layout<'_>) -> String {
        match self.has_undeclared_options {
            true => STANDARD.encode(self.written.encode_to_vec()),
            false => print::file(&self.file, None, is_sorted, layout),
        }
    }

    pub(crate) fn identity(&self, is_sorted: bool) -> String {
        self.qualified_text(is_sorted, Layout::Compared(&self.uncounted))
    }

    pub(crate) fn identity_without_maps_counted(&self, is_sorted: bool) -> String {
        self.qualified_text(is_sorted, Layout::Compared(&Uncounted::all(&self.file)))
    }

    pub(crate) fn normalized_text(&self) -> String {
        match self.has_undeclared_options {
            true => self.text.clone(),
            false => self.qualified_text(true, Layout::Stored(&self.uncounted)),
        }
    }

    pub(crate) fn count_maps(&mut self) {
        if !self.has_undeclared_options {
            self.uncounted = Uncounted::default();
        }
    }

    pub(crate) fn skip_maps(&mut self) {
        if !self.has_undeclared_options && !self.is_from_descriptor {
            self.uncounted = Uncounted::all(&self.file);
        }
    }

    pub(crate) fn text_with_placeholders(&self) -> Option<String> {
        let layout = Layout::Served(&self.uncounted);
        (!self.has_undeclared_options)
            .then(|| print::file(&self.file, Some(&self.written), false, layout))
            .filter(|text| text.contains(PLACEHOLDER_SUFFIX))
    }

    pub(crate) fn serialized(&self) -> String {
        STANDARD.encode(self.file.encode_to_vec())
    }

    pub(crate) fn without_custom_options(&self) -> Option<String> {
        let bytes = self.is_from_descriptor.then(|| self.file.encode_to_vec())?;
        let mut file = DynamicMessage::decode(self.written.descriptor(), &bytes[..]).ok()?;
        options::remove_unknown(&mut file).then(|| STANDARD.encode(file.encode_to_vec()))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let files = self.file.parent_pool().file_descriptor_protos();
        files
            .chain([&*self.written])
            .map(|file| 4096 + 50 * file.encoded_len())
            .sum()
    }
}
