//! Parses `.proto` files with `protox-parse`, and decodes messages with `prost-reflect`.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost_reflect::prost::encoding::decode_varint;
use prost_reflect::prost_types::field_descriptor_proto::Type;
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, FieldDescriptorProto, FileDescriptorProto, MessageOptions,
    Timestamp,
};
use prost_reflect::{
    DescriptorPool, DynamicMessage, FileDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage, Value,
};
use serde::{Serialize, Serializer};

use crate::{LibraryError, Source, serialize_float};

/// Registries have these packages built in, so a schema imports them without a reference. Their messages are shown as
/// bytes unless a reference defines them.
const BUILT_IN_PACKAGES: [&str; 2] = ["google.type.", "confluent.type."];

pub(crate) struct ProtobufSchema {
    file: FileDescriptor,
}

impl ProtobufSchema {
    pub(crate) fn compile(sources: &[Source]) -> Result<Self, LibraryError> {
        let mut pool = DescriptorPool::new();
        for source in sources {
            add_file(&mut pool, protox_parse::parse(&source.name, &source.text)?)?;
        }
        let file = sources.last().and_then(|source| pool.get_file_by_name(&source.name));
        Ok(Self { file: file.expect("a schema has a source") })
    }

    pub(crate) fn decode(&self, mut data: &[u8]) -> Result<Vec<u8>, LibraryError> {
        let descriptor = self.read_message_type(&mut data).ok_or("its message indexes name no message")?;
        let kind = Kind::Message(descriptor.clone());
        let message = DynamicMessage::decode(descriptor, data)?;
        Ok(serde_json::to_vec(&AsJson { value: &Value::Message(message), kind })?)
    }

    /// Reads the path to the message in the file: its length and then each index, all as zigzag varints. An empty path
    /// means the first message.
    fn read_message_type(&self, data: &mut &[u8]) -> Option<MessageDescriptor> {
        let mut read = || {
            let zigzag = decode_varint(data).ok().filter(|zigzag| zigzag.is_multiple_of(2))?;
            usize::try_from(zigzag / 2).ok()
        };
        let length = read()?;
        let mut message = self.file.messages().nth(if length == 0 { 0 } else { read()? })?;
        for _ in 1..length {
            let child = message.child_messages().nth(read()?)?;
            message = child;
        }
        Some(message)
    }
}

/// Adds the messages and enums of a file, after the well-known files that it imports.
///
/// The file then imports all earlier ones instead, because those of [`BUILT_IN_PACKAGES`] are not available. As proto2,
/// its messages show exactly the fields that the data contains.
fn add_file(pool: &mut DescriptorPool, mut file: FileDescriptorProto) -> Result<(), LibraryError> {
    if pool.get_file_by_name(file.name()).is_some() {
        return Ok(());
    }
    for import in &file.dependency {
        if let Some(well_known) = DescriptorPool::global().get_file_by_name(import) {
            add_file(pool, well_known.file_descriptor_proto().clone())?;
        }
    }
    simplify(&mut file.message_type, &mut file.enum_type, pool);
    let file = FileDescriptorProto {
        name: file.name,
        package: file.package,
        dependency: pool.files().map(|earlier| earlier.name().to_owned()).collect(),
        message_type: file.message_type,
        enum_type: file.enum_type,
        ..FileDescriptorProto::default()
    };
    Ok(pool.add_file_descriptor_proto(file)?)
}

/// Keeps only what decoding needs. Custom options and extensions often refer to files that are not available.
fn simplify(messages: &mut [DescriptorProto], enums: &mut [EnumDescriptorProto], pool: &DescriptorPool) {
    for enumeration in enums {
        enumeration.options = Some(EnumOptions { allow_alias: Some(true), ..EnumOptions::default() });
        enumeration.value.iter_mut().for_each(|value| value.options = None);
    }
    for message in messages {
        let DescriptorProto { name, field, mut nested_type, mut enum_type, options, .. } = std::mem::take(message);
        simplify(&mut nested_type, &mut enum_type, pool);
        let options = options.map(|options| MessageOptions { map_entry: options.map_entry, ..Default::default() });
        let field = field.into_iter().map(|field| simplify_field(field, pool)).collect();
        *message = DescriptorProto { name, field, nested_type, enum_type, options, ..DescriptorProto::default() };
    }
}

fn simplify_field(field: FieldDescriptorProto, pool: &DescriptorPool) -> FieldDescriptorProto {
    let FieldDescriptorProto { name, number, label, mut r#type, mut type_name, .. } = field;
    let full_name = type_name.as_deref().unwrap_or_default().trim_start_matches('.');
    let is_built_in = BUILT_IN_PACKAGES.iter().any(|package| full_name.starts_with(package));
    if is_built_in && pool.get_message_by_name(full_name).is_none() && pool.get_enum_by_name(full_name).is_none() {
        r#type = Some(Type::Bytes.into());
        type_name = None;
    }
    FieldDescriptorProto { name, number, label, r#type, type_name, ..FieldDescriptorProto::default() }
}

/// Shows a value as plain JSON. The library's conversion fails for an `Any` message whose type it does not know.
struct AsJson<'a> {
    value: &'a Value,
    kind: Kind,
}

impl Serialize for AsJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.value {
            Value::Message(message) => {
                if let Some(timestamp) = as_timestamp(message) {
                    return serializer.collect_str(&timestamp);
                }
                let fields = message.fields();
                serializer.collect_map(
                    fields.map(|(field, value)| (field.name().to_owned(), AsJson { value, kind: field.kind() })),
                )
            }
            Value::List(items) => {
                serializer.collect_seq(items.iter().map(|value| AsJson { value, kind: self.kind.clone() }))
            }
            Value::Map(entries) => {
                let kind = self.kind.as_message().expect("a map has entries").map_entry_value_field().kind();
                let entries = entries.iter().map(|(key, value)| (key_text(key), AsJson { value, kind: kind.clone() }));
                entries.collect::<BTreeMap<_, _>>().serialize(serializer)
            }
            Value::EnumNumber(number) => match self.kind.as_enum().and_then(|names| names.get_value(*number)) {
                Some(value) => value.name().serialize(serializer),
                None => number.serialize(serializer),
            },
            Value::Bool(value) => value.serialize(serializer),
            Value::I32(value) => value.serialize(serializer),
            Value::I64(value) => value.serialize(serializer),
            Value::U32(value) => value.serialize(serializer),
            Value::U64(value) => value.serialize(serializer),
            Value::F32(value) => serialize_float(*value, serializer),
            Value::F64(value) => serialize_float(*value, serializer),
            Value::String(text) => text.serialize(serializer),
            Value::Bytes(bytes) => BASE64_STANDARD.encode(bytes).serialize(serializer),
        }
    }
}

fn as_timestamp(message: &DynamicMessage) -> Option<Timestamp> {
    if message.descriptor().full_name() != "google.protobuf.Timestamp" {
        return None;
    }
    let seconds = message.get_field_by_name("seconds")?.as_i64()?;
    Some(Timestamp { seconds, nanos: message.get_field_by_name("nanos")?.as_i32()? })
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}
