//! Builds the descriptors of a schema and its imports.

use std::panic::catch_unwind;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FileDescriptor, Kind, ReflectMessage, Value};
use prost_types::{FileDescriptorProto, UninterpretedOption};

use super::{Layout, Protobuf, Uncounted, built_in, print};
use crate::error::{Error, Result, excerpt, fail};
use crate::limits::{Budget, NAME_BYTES_MAX, NESTING_MAX};
use crate::source::Dependency;

/// The file name that Confluent's clients expect of a registered schema.
const FILE_NAME: &str = "default";

impl Protobuf {
    pub(crate) fn parse(text: &str, dependencies: &[Dependency<'_>]) -> Result<Protobuf> {
        // The descriptor library trusts its input to come from a compiler, and may panic otherwise.
        catch_unwind(|| {
            let (mut pool, mut budget) = (DescriptorPool::new(), Budget::full());
            for Dependency { name, text } in dependencies {
                if pool.get_file_by_name(name).is_none() {
                    add(&mut pool, name, text, &mut budget).map_err(|error| error.at(name))?;
                }
            }
            if pool.get_file_by_name(FILE_NAME).is_some() {
                fail!("a reference cannot be named `{FILE_NAME}`");
            }
            let (written, uncounted, has_options) = add(&mut pool, FILE_NAME, text, &mut budget)?;
            let file = added(&pool, FILE_NAME)?;
            Ok(Protobuf {
                text: if has_options {
                    print::file(
                        &file,
                        Some(&written),
                        false,
                        Layout::Stored(&Uncounted::default()),
                    )
                } else {
                    text.to_owned()
                },
                written: Box::new(written),
                has_undeclared_options: !has_options,
                is_from_descriptor: STANDARD.decode(text.trim()).is_ok(),
                uncounted,
                file,
            })
        })
        .unwrap_or_else(|_| Err(Error::of("the declarations are inconsistent")))
    }
}

fn added(pool: &DescriptorPool, name: &str) -> Result<FileDescriptor> {
    let is_key = |kind: Kind| {
        !matches!(
            kind,
            Kind::Message(_) | Kind::Enum(_) | Kind::Bytes | Kind::Float | Kind::Double
        )
    };
    for entry in pool.all_messages().filter(|message| message.is_map_entry()) {
        if !entry.get_field(1).is_some_and(|key| is_key(key.kind()))
            || entry.get_field(2).is_none()
            || entry
                .fields()
                .any(|field| field.is_list() || field.is_map())
        {
            fail!("{} is not a valid map entry", excerpt(entry.full_name()));
        }
    }

    pool.get_file_by_name(name)
        .ok_or_else(|| Error::of("the file has no valid name"))
}

/// Adds a file. Returns its declarations as they were written, the map entries that its text does
/// not declare, and whether the pool has its options.
fn add(
    pool: &mut DescriptorPool,
    name: &str,
    text: &str,
    budget: &mut Budget,
) -> Result<(FileDescriptorProto, Uncounted, bool)> {
    let printed = STANDARD
        .decode(text.trim())
        .ok()
        .map(|bytes| descriptor_text(pool.clone(), bytes, budget))
        .transpose()?;
    let text = printed
        .as_deref()
        .unwrap_or(timberline_text::without_bom(text));
    // The parser ends a comment only at a line feed.
    let text = &text.replace("\r\n", "\n").replace('\r', "\n");
    let mut file = protox_parse::parse(name, text).map_err(|error| {
        let before = error
            .span()
            .and_then(|span| text.get(..span.start))
            .unwrap_or(text);
        Error::of(format_args!(
            "line {}: {error}",
            before.matches('\n').count() + 1
        ))
    })?;
    file.source_code_info = None;
    prepare(pool, &file, budget)?;
    let (mut uncounted, package) = (Uncounted::default(), file.package().to_owned());
    uncounted.replace_placeholders(&package, &mut file.message_type);
    let has_options = pool.add_file_descriptor_proto(file.clone()).is_ok();
    if !has_options {
        // Confluent's registry accepts undeclared options, and Kafka Connect's schemas have them.
        let mut plain = file.transcode_to_dynamic();
        remove_custom_options(&mut plain);
        pool.decode_file_descriptor_proto(&plain.encode_to_vec()[..])
            .map_err(Error::of)?;
    }
    Ok((file, uncounted, has_options))
}

fn remove_custom_options(declaration: &mut DynamicMessage) {
    let is_custom = |option: &Value| {
        let option = option
            .as_message()
            .and_then(|option| option.transcode_to::<UninterpretedOption>().ok());
        option.is_some_and(|option| option.name.iter().any(|part| part.is_extension))
    };
    for (field, value) in declaration.fields_mut() {
        match value {
            Value::List(options) if field.name() == "uninterpreted_option" => {
                options.retain(|option| !is_custom(option))
            }
            Value::List(items) => items
                .iter_mut()
                .filter_map(Value::as_message_mut)
                .for_each(remove_custom_options),
            Value::Message(child) => remove_custom_options(child),
            _ => {}
        }
    }
}

/// A descriptor is printed and parsed again, so that it gets all the checks of a text.
fn descriptor_text(
    mut pool: DescriptorPool,
    mut bytes: Vec<u8>,
    budget: &mut Budget,
) -> Result<String> {
    // The last name counts. Decoding and encoding the descriptor would drop its custom options.
    bytes.extend(
        FileDescriptorProto {
            name: Some(FILE_NAME.to_owned()),
            ..FileDescriptorProto::default()
        }
        .encode_to_vec(),
    );
    let Ok(file) = FileDescriptorProto::decode(&bytes[..]) else {
        fail!("expected the text of a .proto file, or its descriptor in base64");
    };
    prepare(&mut pool, &file, budget)?;
    pool.decode_file_descriptor_proto(&bytes[..])
        .map_err(Error::of)?;
    let layout = Layout::Served(&Uncounted::default());
    Ok(print::file(&added(&pool, FILE_NAME)?, None, false, layout))
}

/// Checks a file's limits and adds the built-in files that it imports.
fn prepare(
    pool: &mut DescriptorPool,
    file: &FileDescriptorProto,
    budget: &mut Budget,
) -> Result<()> {
    if !matches!(file.syntax(), "" | "proto2" | "proto3") {
        fail!("only the syntaxes proto2 and proto3 are supported");
    }
    check_limits(&file.transcode_to_dynamic(), file.package().len(), budget)?;
    for path in &file.dependency {
        if pool.get_file_by_name(path).is_some() {
            continue;
        }
        if let Some(source) = built_in::source(path) {
            add(pool, path, &source, budget)?;
        } else if let Some(known) = DescriptorPool::global().get_file_by_name(path) {
            let known = FileDescriptorProto {
                source_code_info: None,
                ..known.file_descriptor_proto().clone()
            };
            prepare(pool, &known, budget)?;
            pool.add_file_descriptor_proto(known).map_err(Error::of)?;
        } else {
            fail!(
                "the import `{}` is not among the schema's references",
                excerpt(path)
            );
        }
    }
    // The library follows every path of public imports.
    let mut imports = Vec::from_iter(
        file.dependency
            .iter()
            .filter_map(|path| pool.get_file_by_name(path)),
    );
    while let Some(import) = imports.pop() {
        budget.spend(10 + import.public_dependencies().len())?;
        imports.extend(import.public_dependencies());
    }
    Ok(())
}

/// Bounds the memory for qualified names, and the recursion of the library's parser for options.
fn check_limits(
    declaration: &DynamicMessage,
    mut name_bytes: usize,
    budget: &mut Budget,
) -> Result<()> {
    let count = |names: [&str; 2]| {
        names
            .iter()
            .filter_map(|name| Some(declaration.get_field_by_name(name)?.as_list()?.len()))
            .sum::<usize>()
    };
    // The library keeps an error for each pair that overlaps.
    let ranges = count(["reserved_range", "extension_range"]);
    budget.spend(10 + 4 * ranges * (ranges + count(["field", "value"])))?;
    for (field, value) in declaration.fields() {
        let nesting = match (field.name(), value) {
            ("name" | "type_name", Value::String(name)) => {
                name_bytes += name.len();
                0
            }
            ("name", Value::List(parts)) => parts.len(),
            ("aggregate_value", Value::String(text)) => text.matches(['{', '<']).count(),
            _ => 0,
        };
        if name_bytes > NAME_BYTES_MAX {
            fail!("a qualified name exceeds {NAME_BYTES_MAX} bytes");
        }
        if nesting > NESTING_MAX {
            fail!("an option has more than {NESTING_MAX} messages");
        }
        let children = value
            .as_list()
            .unwrap_or(std::slice::from_ref(value))
            .iter()
            .filter_map(Value::as_message);
        for child in children.filter(|_| field.name() != "source_code_info") {
            check_limits(child, name_bytes, budget)?;
        }
    }
    Ok(())
}
