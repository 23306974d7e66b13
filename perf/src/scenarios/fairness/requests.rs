//! Builds expensive requests for any API from its schema, so that a new API or array is covered without further work.

use sakia_codegen::schema::{Api, Field, Fixed, Struct, Type};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::codec::{Encode, Form, WireError, Writer};

/// The length of a long name or value. The protocol allows 32,767 bytes.
const LONG_BYTES: usize = 32_000;

/// A regular expression that is short, but slow to match.
const SLOW_PATTERN: &str = "(?:.*){300}y";

/// What makes a request expensive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shape {
    /// The request is small, and omits every filter.
    Unfiltered,
    /// An array has many elements with different short names.
    Many,
    /// An array names the same existing resource many times.
    Repeated,
    /// An array has elements with different long names and values.
    Long,
}

/// The body of a request. Every array has one element, apart from the enlarged one.
#[derive(Clone)]
pub(super) struct ExpensiveRequest<'a> {
    api: &'a Api,
    pub(super) shape: Shape,
    /// The names of the fields that lead to the enlarged array.
    pub(super) path: Vec<&'a str>,
    /// The number of elements of the enlarged array.
    pub(super) count: usize,
    /// An existing topic.
    topic: &'a str,
}

/// Returns the requests of every shape for every array of `api`. The largest have about 96 MB.
pub(super) fn expensive_requests<'a>(api: &'a Api, version: i16, topic: &'a str) -> Vec<ExpensiveRequest<'a>> {
    let mut requests = vec![ExpensiveRequest { api, shape: Shape::Unfiltered, path: Vec::new(), count: 0, topic }];
    for path in array_paths(api, api.request(), version) {
        for (shape, count) in [(Shape::Many, 999_000), (Shape::Repeated, 999_000), (Shape::Long, 3_000)] {
            requests.push(ExpensiveRequest { api, shape, path: path.clone(), count, topic });
        }
    }
    requests
}

fn fields(part: &Struct, version: i16) -> impl Iterator<Item = &Field> {
    part.fields.iter().filter(move |field| field.tag.is_none() && field.versions.contains(version))
}

fn array_paths<'a>(api: &'a Api, part: &'a Struct, version: i16) -> Vec<Vec<&'a str>> {
    let mut paths = Vec::new();
    for field in fields(part, version) {
        let Type::List(element) = &field.kind else { continue };
        paths.push(vec![field.name.as_str()]);
        if let Type::Struct(name) = &**element {
            let nested = array_paths(api, api.part(name), version);
            paths.extend(nested.into_iter().map(|path| [vec![field.name.as_str()], path].concat()));
        }
    }
    paths
}

impl Encode for ExpensiveRequest<'_> {
    fn encode(&self, writer: &mut Writer, version: i16) -> Result<(), WireError> {
        writer.set_form(Form::of(version, self.api.flexible_from.unwrap_or(i16::MAX)));
        let mut batch = BatchBuilder::new(Compression::None);
        batch.push(NewRecord::default());
        while self.shape == Shape::Long && batch.records_len() < LONG_BYTES {
            batch.push(NewRecord::default());
        }
        let batch = batch.build();
        let mut encoder = Encoder { request: self, writer, version, batch: batch.bytes() };
        encoder.write_struct(self.api.request(), &self.path, None)
    }
}

struct Encoder<'a> {
    request: &'a ExpensiveRequest<'a>,
    writer: &'a mut Writer,
    version: i16,
    batch: &'a [u8],
}

impl Encoder<'_> {
    /// `path` leads from `part` to the enlarged array. `index` is set if `part` is one of its distinct elements.
    fn write_struct(&mut self, part: &Struct, path: &[&str], index: Option<i32>) -> Result<(), WireError> {
        for field in fields(part, self.version) {
            let is_nullable = field.nullable.is_some_and(|versions| versions.contains(self.version));
            let rest = path.strip_prefix(&[field.name.as_str()]);
            match &field.kind {
                Type::List(element) if rest.is_some_and(<[_]>::is_empty) => self.write_enlarged(field, element)?,
                Type::List(_) if rest.is_none() && is_nullable => self.writer.length(None)?,
                Type::List(_) if rest.is_none() && is_optional(field) => self.writer.length(Some(0))?,
                Type::List(element) => {
                    self.writer.length(Some(1))?;
                    self.write_value(field, element, rest.unwrap_or_default(), None)?;
                }
                Type::String if is_nullable && index.is_none() && is_optional(field) => {
                    self.writer.nullable_string(None)?;
                }
                kind => self.write_value(field, kind, &[], index)?,
            }
        }
        self.writer.no_tagged();
        Ok(())
    }

    fn write_enlarged(&mut self, field: &Field, element: &Type) -> Result<(), WireError> {
        self.writer.length(Some(self.request.count))?;
        for index in (0..).take(self.request.count) {
            self.write_value(field, element, &[], (self.request.shape != Shape::Repeated).then_some(index))?;
        }
        Ok(())
    }

    fn write_value(&mut self, field: &Field, kind: &Type, path: &[&str], index: Option<i32>) -> Result<(), WireError> {
        match kind {
            Type::Struct(name) => self.write_struct(self.request.api.part(name), path, index),
            Type::String => self.writer.string(&self.text(field, index)),
            Type::Bytes if field.name == "records" => self.writer.bytes(self.batch),
            Type::Bytes => self.writer.bytes(self.text(field, index).as_bytes()),
            Type::Fixed(fixed) => {
                let bytes = i128::from(number(field, *fixed, index)).to_be_bytes();
                self.writer.raw(&bytes[bytes.len() - fixed.size()..]);
                Ok(())
            }
            Type::List(_) => unreachable!("no array contains arrays"),
        }
    }

    fn text(&self, field: &Field, index: Option<i32>) -> String {
        match (index, field.name.as_str()) {
            (Some(index), _) if self.request.shape == Shape::Long => format!("{index:x>LONG_BYTES$}"),
            (Some(index), _) => index.to_string(),
            (None, "transactional_id_pattern" | "subscribed_topic_regex") => SLOW_PATTERN.to_owned(),
            (None, "principal") => "User:tenant".to_owned(),
            (None, "host") => "*".to_owned(),
            (None, "server_assignor") => "uniform".to_owned(),
            (None, _) if self.request.api.name == "DeleteTopics" => "missing".to_owned(),
            // Groups and transactions are named after the topic.
            (None, _) => self.request.topic.to_owned(),
        }
    }
}

/// Returns whether a value in `field` would only narrow the request, or make it invalid.
fn is_optional(field: &Field) -> bool {
    let is_listed = ["assignments", "configs", "forgotten_topics_data", "group_instance_id", "instance_id"];
    field.name.contains("filter") || is_listed.contains(&field.name.as_str())
}

/// Returns a value with which the request is valid, and changes as little as possible.
fn number(field: &Field, kind: Fixed, index: Option<i32>) -> i64 {
    match field.name.as_str() {
        "max_wait_ms" => 100,
        "timeout_ms" | "session_timeout_ms" | "rebalance_timeout_ms" | "transaction_timeout_ms" => 10_000,
        "partition_max_bytes" | "response_partition_limit" => 1 << 20,
        "acks" | "min_bytes" | "num_partitions" | "replication_factor" => 1,
        // These are the codes of a topic, a literal pattern, the operation Read, and the permission Allow.
        "resource_type" | "resource_type_filter" => 2,
        "resource_pattern_type" | "pattern_type_filter" | "operation" | "permission_type" => 3,
        "replica_id" | "broker_id" => -1,
        name if kind == Fixed::Bool => (name == "validate_only" || name.starts_with("include_")).into(),
        name if name.contains("partition") || name == "index" => index.unwrap_or(0).into(),
        _ => field.default.as_ref().and_then(|default| default.parse().ok()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::codec::decode_leading;
    use sakia_protocol::messages::offset_commit::OffsetCommitRequest;

    use super::*;

    #[test]
    fn each_array_is_enlarged_in_turn() {
        let apis = sakia_codegen::read_schemas().unwrap();
        let api = apis.iter().find(|api| api.name == "OffsetCommit").unwrap();
        let requests = expensive_requests(api, 9, "orders").into_iter().filter(|request| request.shape == Shape::Many);
        let partitions = requests.map(|request| {
            let mut writer = Writer::new();
            ExpensiveRequest { count: 3, ..request }.encode(&mut writer, 9).unwrap();
            let (body, trailing): (OffsetCommitRequest, _) = decode_leading(&writer.into_bytes(), 9).unwrap();
            assert_eq!(trailing, 0);
            let names = body.topics.iter().flat_map(|topic| {
                topic.partitions.iter().map(|partition| format!("{}-{}", topic.name, partition.partition_index))
            });
            names.collect::<Vec<_>>().join(" ")
        });
        assert_eq!(partitions.collect::<Vec<_>>(), ["0-0 1-0 2-0", "orders-0 orders-1 orders-2"]);
    }
}
