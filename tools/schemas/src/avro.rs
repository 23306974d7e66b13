//! Decodes Avro's binary encoding with `apache-avro`.

use std::collections::BTreeMap;

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{NamesRef, ResolvedSchema};
use apache_avro::types::Value;
use apache_avro::{BigDecimal, Schema, util};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::ser::{Error as _, Serialize, Serializer};
use serde_json::{Value as Json, json};

use crate::{LibraryError, Source, serialize_float};

/// The attributes that determine how data is read. Registries accept defaults and aliases that the parser rejects.
const ATTRIBUTES: [&str; 11] =
    ["type", "name", "namespace", "fields", "symbols", "items", "values", "size", "logicalType", "precision", "scale"];

pub(crate) struct AvroSchema {
    /// A record with a field for each source, so that each source can use the names of the earlier ones.
    sources: Schema,
}

impl AvroSchema {
    pub(crate) fn compile(sources: &[Source]) -> Result<Self, LibraryError> {
        // The default of 32 levels is too low for ordinary data, because unions and named types count as levels.
        util::max_decode_recursion_depth(usize::MAX);
        let mut fields = Vec::new();
        for (index, source) in sources.iter().enumerate() {
            let mut schema = serde_json::from_str(&source.text)?;
            simplify(&mut schema);
            fields.push(json!({ "name": format!("source{index}"), "type": schema }));
        }
        let record = json!({ "type": "record", "name": "__sources", "fields": fields });
        Ok(Self { sources: Schema::parse(record)? })
    }

    pub(crate) fn decode(&self, mut data: &[u8]) -> Result<Vec<u8>, LibraryError> {
        let Schema::Record(sources) = &self.sources else { unreachable!("the sources are parsed as a record") };
        let schema = &sources.fields.last().expect("a schema has a source").schema;
        // Confluent's serializers write a schema of plain bytes without a length.
        if matches!(schema, Schema::Bytes) {
            return Ok(serde_json::to_vec(&BASE64_STANDARD.encode(data))?);
        }
        let resolved = ResolvedSchema::new(&self.sources)?;
        let reader = GenericDatumReader::builder(schema).resolved_writer_schemata(resolved.clone()).build();
        let value = reader.and_then(|reader| reader.read_value(&mut data)).map_err(|error| {
            // The advice at the end of some errors is for programmers.
            error.to_string().split(". Change the limit").next().unwrap_or_default().to_owned()
        })?;
        if !data.is_empty() {
            return Err("it has more bytes than the schema describes".into());
        }
        Ok(serde_json::to_vec(&AsJson { value: &value, schema, names: resolved.get_names() })?)
    }
}

/// Removes what decoding does not need. Of the logical types, only decimals are kept.
fn simplify(schema: &mut Json) {
    match schema {
        Json::Array(items) => items.iter_mut().for_each(simplify),
        Json::Object(attributes) => {
            let text = |name: &str| attributes.get(name).and_then(Json::as_str);
            if !matches!((text("logicalType"), text("type")), (Some("decimal"), Some("bytes" | "fixed"))) {
                attributes.remove("logicalType");
            }
            attributes.retain(|name, _| ATTRIBUTES.contains(&name.as_str()));
            attributes.values_mut().for_each(simplify);
        }
        _ => {}
    }
}

/// Shows a value as plain JSON. The library's conversion loses the order of fields and the scale of decimals.
struct AsJson<'a> {
    value: &'a Value,
    schema: &'a Schema,
    names: &'a NamesRef<'a>,
}

impl Serialize for AsJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let nested = |value, schema| AsJson { value, schema, names: self.names };
        let mismatch = || S::Error::custom("a value does not have the type of its schema");
        match (self.value, self.schema) {
            (value, Schema::Ref { name }) => {
                nested(value, self.names.get(name).ok_or_else(mismatch)?).serialize(serializer)
            }
            (Value::Union(index, value), Schema::Union(union)) => {
                let variant = usize::try_from(*index).ok().and_then(|index| union.variants().get(index));
                nested(value, variant.ok_or_else(mismatch)?).serialize(serializer)
            }
            (Value::Record(values), Schema::Record(record)) => {
                let fields = values.iter().zip(&record.fields);
                serializer.collect_map(fields.map(|((name, value), field)| (name, nested(value, &field.schema))))
            }
            (Value::Array(items), Schema::Array(array)) => {
                serializer.collect_seq(items.iter().map(|item| nested(item, &array.items)))
            }
            (Value::Map(entries), Schema::Map(map)) => {
                let entries = entries.iter().map(|(key, value)| (key, nested(value, &map.types)));
                entries.collect::<BTreeMap<_, _>>().serialize(serializer)
            }
            (Value::Decimal(decimal), Schema::Decimal(schema)) => {
                let scale = i64::try_from(schema.scale).map_err(S::Error::custom)?;
                serializer.serialize_str(&BigDecimal::new(decimal.clone().into(), scale).to_plain_string())
            }
            (Value::Null, _) => serializer.serialize_none(),
            (Value::Boolean(value), _) => value.serialize(serializer),
            (Value::Int(value), _) => value.serialize(serializer),
            (Value::Long(value), _) => value.serialize(serializer),
            (Value::Float(value), _) => serialize_float(*value, serializer),
            (Value::Double(value), _) => serialize_float(*value, serializer),
            (Value::String(text) | Value::Enum(_, text), _) => text.serialize(serializer),
            (Value::Bytes(bytes) | Value::Fixed(_, bytes), _) => BASE64_STANDARD.encode(bytes).serialize(serializer),
            _ => Err(mismatch()),
        }
    }
}
