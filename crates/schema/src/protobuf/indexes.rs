//! The positions by which a payload names a nested message.
//!
//! A map or a group declares a message implicitly. Serializers count those messages, whereas Java's
//! deserializer counts the declarations in the schema's text. A placeholder makes both agree.
//! Confluent's registry declares the entry with `option map_entry`, but `protoc` rejects that.

use std::collections::{HashMap, HashSet};

use prost_reflect::{FileDescriptor, MessageDescriptor};
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::Type;

/// Follows the name of the implicit message whose position an empty message occupies.
pub(super) const PLACEHOLDER_SUFFIX: &str = "_Placeholder";

/// The full names of the map entries that have no index.
#[derive(Default)]
pub(super) struct Uncounted(HashSet<String>);

impl Uncounted {
    pub(super) fn all(file: &FileDescriptor) -> Uncounted {
        let messages = file.parent_pool().all_messages();
        let entries = messages.filter(MessageDescriptor::is_map_entry);
        Uncounted(entries.map(|entry| entry.full_name().to_owned()).collect())
    }

    /// Replaces each placeholder in parsed text with its message, and adds the other entries of
    /// `map<>` fields to this set.
    pub(super) fn replace_placeholders(&mut self, scope: &str, messages: &mut [DescriptorProto]) {
        for parent in messages {
            let name = format!("{scope}.{}", parent.name());
            let name = name.trim_start_matches('.');
            let fields = parent.field.iter().chain(&parent.extension);
            let groups = fields.filter(|field| field.r#type() == Type::Group);
            let groups: HashSet<_> = groups.map(|field| field.type_name()).collect();
            let children = &mut parent.nested_type;
            let mut empty = HashMap::new();
            let mut replaced = HashSet::new();
            for index in 0..children.len() {
                let child = &children[index];
                // The parser leaves an explicit `option map_entry` uninterpreted.
                let is_map = (child.options.as_ref()).is_some_and(|options| options.map_entry());
                if (is_map || groups.contains(child.name()))
                    && let Some(position) = empty.remove(child.name())
                {
                    children.swap(position, index);
                    replaced.insert(index);
                } else if is_map {
                    self.0.insert(format!("{name}.{}", child.name()));
                } else if let Some(target) = child.name().strip_suffix(PLACEHOLDER_SUFFIX)
                    && child.field.is_empty()
                {
                    empty.insert(target.to_owned(), index);
                }
            }
            *children = (std::mem::take(children).into_iter().enumerate())
                .filter_map(|(index, child)| (!replaced.contains(&index)).then_some(child))
                .collect();
            self.replace_placeholders(name, children);
        }
    }

    /// The nested messages in the order of their indexes.
    pub(super) fn indexed(
        &self,
        parent: &MessageDescriptor,
    ) -> impl Iterator<Item = MessageDescriptor> {
        (parent.child_messages()).filter(|child| !self.0.contains(child.full_name()))
    }

    /// If the index names no possible record type, its writer has counted in the other way.
    pub(super) fn resolve(
        &self,
        parent: &MessageDescriptor,
        index: usize,
    ) -> Option<MessageDescriptor> {
        let is_record = |child: &MessageDescriptor| !child.is_map_entry();
        (self.indexed(parent).nth(index).filter(is_record))
            .or_else(|| parent.child_messages().filter(is_record).nth(index))
            .or_else(|| parent.child_messages().nth(index).filter(is_record))
    }
}
