//! The model of a schema file, which describes the request and response of one API.
//!
//! Each API has one file. `#` starts a comment, and indentation nests fields inside a struct:
//!
//! ```text
//! # A description of the API, which becomes the module documentation.
//! api Metadata 3 versions 0-13 flexible 9
//! request
//!   topics []MetadataRequestTopic null 1+   # A description of the field.
//!     topic_id uuid 10+
//!     name string null 10+
//!   allow_auto_topic_creation bool 4+ default true
//! response
//!   ...
//! struct Shared                             # A struct that several fields refer to by name.
//!   ...
//! ```
//!
//! A field is written as `name type [versions] [null versions] [tag number] [default value]`.
//!
//! - A version range is `3`, `3+` or `3-5`. A field without one exists in every version.
//! - A type is one of `bool i8 i16 u16 i32 i64 f64 uuid string bytes` or a struct name. The prefix `[]` makes it an
//!   array.
//! - A field with a tag is a tagged field in all of its versions.
//! - A nullable field defaults to null.

use std::fmt;

/// An inclusive range of message versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    pub first: i16,
    pub last: i16,
}

impl Versions {
    /// Returns the intersection of the two ranges, or `None` if it is empty.
    pub fn intersect(self, other: Self) -> Option<Self> {
        let both = Self { first: self.first.max(other.first), last: self.last.min(other.last) };
        (both.first <= both.last).then_some(both)
    }

    pub fn contains(self, version: i16) -> bool {
        self.first <= version && version <= self.last
    }

    pub fn covers(self, other: Self) -> bool {
        self.contains(other.first) && self.contains(other.last)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last { write!(f, "{}", self.first) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

/// A field type with a fixed encoded size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fixed {
    Bool,
    I8,
    I16,
    U16,
    I32,
    I64,
    F64,
    Uuid,
}

impl Fixed {
    pub(crate) const ALL: [Self; 8] =
        [Self::Bool, Self::I8, Self::I16, Self::U16, Self::I32, Self::I64, Self::F64, Self::Uuid];

    /// Returns the name in a schema file, which is also that of the `Reader` and `Writer` methods.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Bool => "bool",
            Self::I8 => "i8",
            Self::I16 => "i16",
            Self::U16 => "u16",
            Self::I32 => "i32",
            Self::I64 => "i64",
            Self::F64 => "f64",
            Self::Uuid => "uuid",
        }
    }

    /// Returns the encoded size in bytes.
    pub fn size(self) -> usize {
        match self {
            Self::Bool | Self::I8 => 1,
            Self::I16 | Self::U16 => 2,
            Self::I32 => 4,
            Self::I64 | Self::F64 => 8,
            Self::Uuid => 16,
        }
    }
}

/// The type of a field or array element.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Type {
    Fixed(Fixed),
    /// A length-prefixed UTF-8 string.
    String,
    /// A length-prefixed byte string.
    Bytes,
    /// The named struct, which must be defined in the same schema file.
    Struct(String),
    List(Box<Type>),
}

#[derive(Clone, Debug)]
pub struct Field {
    /// Kafka's name for the field, in snake case.
    pub name: String,
    pub kind: Type,
    pub versions: Versions,
    /// The versions in which the field may be null. If set, the generated field is an `Option`.
    pub nullable: Option<Versions>,
    pub tag: Option<u32>,
    /// The default value, if it is not zero, empty or null.
    pub default: Option<String>,
    /// The description for the generated doc comment.
    pub comment: String,
}

/// The definition of a request, a response or a struct nested in one.
#[derive(Clone, Debug)]
pub struct Struct {
    /// Kafka's name for the struct.
    pub name: String,
    /// The description for the generated doc comment.
    pub comment: String,
    /// The versions in which the struct can occur.
    pub versions: Versions,
    /// The fields in wire order.
    pub fields: Vec<Field>,
}

/// The definition of one API, with its request and response.
#[derive(Clone, Debug)]
pub struct Api {
    /// The name of the API, for example `Metadata`.
    pub name: String,
    pub key: i16,
    /// The lines of the description for the generated module documentation.
    pub comment: Vec<String>,
    /// The versions that the generated types support.
    pub versions: Versions,
    /// The first version with compact lengths and tagged fields, or `None` if there is none.
    pub flexible_from: Option<i16>,
    /// The request, the response and their nested structs, in order of appearance.
    pub structs: Vec<Struct>,
}

impl Api {
    /// Returns the API name in snake case, which names both the generated module and the schema file.
    pub fn module(&self) -> String {
        let mut module = String::new();
        for c in self.name.chars() {
            if c.is_ascii_uppercase() && !module.is_empty() {
                module.push('_');
            }
            module.push(c.to_ascii_lowercase());
        }
        module
    }

    /// Returns `true` if `version` uses compact lengths and tagged fields.
    pub fn is_flexible(&self, version: i16) -> bool {
        self.flexible_from.is_some_and(|from| version >= from)
    }

    pub fn request(&self) -> &Struct {
        self.part(&format!("{}Request", self.name))
    }

    pub fn response(&self) -> &Struct {
        self.part(&format!("{}Response", self.name))
    }

    /// Returns the struct named `name`, which must exist. The parser has verified all names that the schema refers to.
    pub fn part(&self, name: &str) -> &Struct {
        self.structs.iter().find(|part| part.name == name).expect("the parser verified all struct names")
    }

    /// Returns the minimum encoded size in bytes of a value of type `kind` in `version`.
    pub fn size_min(&self, kind: &Type, version: i16) -> usize {
        match kind {
            Type::Fixed(fixed) => fixed.size(),
            Type::Struct(name) => self.struct_size_min(self.part(name), version),
            _ if self.is_flexible(version) => 1,
            Type::String => 2,
            Type::Bytes | Type::List(_) => 4,
        }
    }

    /// Returns the minimum encoded size in bytes of a struct in `version`.
    pub fn struct_size_min(&self, part: &Struct, version: i16) -> usize {
        let mut size = usize::from(self.is_flexible(version));
        for field in part.fields.iter().filter(|field| field.tag.is_none() && field.versions.contains(version)) {
            let null = field.nullable.is_some_and(|nullable| nullable.contains(version));
            size += match &field.kind {
                Type::Struct(_) if null => 1,
                kind => self.size_min(kind, version),
            };
        }
        size
    }
}
