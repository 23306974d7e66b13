//! Parses schema files. The `schema` module documents the notation.

use crate::SchemaError;
use crate::schema::{Api, Field, Fixed, Struct, Type, Versions};

/// A non-empty schema line, split into its indentation depth, words and trailing comment.
struct Line<'a> {
    number: usize,
    depth: usize,
    words: Vec<&'a str>,
    comment: &'a str,
}

/// # Errors
/// [`SchemaError::Empty`] if there is no definition, [`SchemaError::Syntax`] for a malformed line, or another variant
/// if the structs, tags or messages are inconsistent.
pub fn parse(text: &str) -> Result<Api, SchemaError> {
    let mut comment = Vec::new();
    let mut lines = Vec::new();
    for (index, raw) in text.lines().enumerate() {
        let (code, note) = raw.split_once('#').unwrap_or((raw, ""));
        let words: Vec<&str> = code.split_whitespace().collect();
        if !words.is_empty() {
            let depth = code.len() - code.trim_start().len();
            lines.push(Line { number: index + 1, depth, words, comment: note.trim() });
        } else if lines.is_empty() && !note.is_empty() {
            comment.push(note.trim().to_owned());
        }
    }
    let (head, rest) = lines.split_first().ok_or(SchemaError::Empty)?;
    let mut api = heading(head).ok_or_else(|| line_error(head, "expected `api Name key versions a-b flexible c`"))?;
    api.comment = comment;
    body(&mut api, rest)?;
    check(&api)?;
    Ok(api)
}

fn line_error(line: &Line<'_>, reason: &'static str) -> SchemaError {
    SchemaError::Syntax { line: line.number, reason }
}

fn heading(line: &Line<'_>) -> Option<Api> {
    let ["api", name, key, "versions", versions, "flexible", flexible] = line.words[..] else { return None };
    Some(Api {
        name: name.to_owned(),
        key: key.parse().ok()?,
        comment: Vec::new(),
        versions: range(versions)?,
        flexible_from: if flexible == "never" { None } else { Some(flexible.parse().ok()?) },
        structs: Vec::new(),
    })
}

/// Parses a version range of the form `3`, `3+` or `3-5`.
fn range(word: &str) -> Option<Versions> {
    if let Some(first) = word.strip_suffix('+') {
        return Some(Versions { first: first.parse().ok()?, last: i16::MAX });
    }
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    Some(Versions { first: first.parse().ok()?, last: last.parse().ok()? })
}

fn body(api: &mut Api, lines: &[Line<'_>]) -> Result<(), SchemaError> {
    let mut at_line = 0;
    while let Some(line) = lines.get(at_line) {
        let name = match line.words[..] {
            ["request"] => format!("{}Request", api.name),
            ["response"] => format!("{}Response", api.name),
            ["struct", name] => name.to_owned(),
            _ => return Err(line_error(line, "expected `request`, `response` or `struct Name`")),
        };
        let comment = match line.words[0] {
            "struct" => line.comment.to_owned(),
            side => format!("The {} {side}.", api.name),
        };
        let part = Struct { name, comment, versions: api.versions, fields: Vec::new() };
        at_line = fields(api, part, lines, at_line)?;
    }
    Ok(())
}

/// Parses the fields nested under line `head` into `part` and returns the index of the first line after them.
fn fields(api: &mut Api, mut part: Struct, lines: &[Line<'_>], head: usize) -> Result<usize, SchemaError> {
    let slot = api.structs.len();
    api.structs.push(part.clone());
    let mut next = head + 1;
    let Some(depth) = lines.get(next).map(|line| line.depth).filter(|&depth| depth > lines[head].depth) else {
        return Ok(next);
    };
    while let Some(line) = lines.get(next).filter(|line| line.depth == depth) {
        let field =
            field(line, part.versions).ok_or_else(|| line_error(line, "invalid field definition or version range"))?;
        let inside = lines.get(next + 1).is_some_and(|below| below.depth > depth);
        next = match (inside, element(&field.kind)) {
            (true, Type::Struct(name)) => {
                let relation = if matches!(field.kind, Type::List(_)) { "An element of" } else { "The value of" };
                let comment = format!("{relation} `{}::{}`.", part.name, field.name);
                let inner = Struct { name: name.clone(), comment, versions: field.versions, fields: Vec::new() };
                fields(api, inner, lines, next)?
            }
            (true, _) => return Err(line_error(line, "only a struct can have nested fields")),
            (false, _) => next + 1,
        };
        part.fields.push(field);
    }
    if let Some(line) = lines.get(next).filter(|line| line.depth > lines[head].depth) {
        return Err(line_error(line, "inconsistent indentation"));
    }
    api.structs[slot] = part;
    Ok(next)
}

fn element(kind: &Type) -> &Type {
    match kind {
        Type::List(element) => element,
        other => other,
    }
}

fn field(line: &Line<'_>, enclosing: Versions) -> Option<Field> {
    let [name, kind, options @ ..] = &line.words[..] else { return None };
    let mut field = Field {
        name: (*name).to_owned(),
        kind: kind_of(kind)?,
        versions: enclosing,
        nullable: None,
        tag: None,
        default: None,
        comment: line.comment.to_owned(),
    };
    let mut options = options.iter();
    while let Some(option) = options.next() {
        match *option {
            "null" => field.nullable = Some(range(options.next()?)?.intersect(enclosing)?),
            "tag" => field.tag = Some(options.next()?.parse().ok()?),
            "default" => field.default = Some((*options.next()?).to_owned()),
            versions => field.versions = range(versions)?.intersect(enclosing)?,
        }
    }
    Some(field)
}

fn kind_of(word: &str) -> Option<Type> {
    if let Some(element) = word.strip_prefix("[]") {
        return Some(Type::List(Box::new(kind_of(element)?)));
    }
    if let Some(fixed) = Fixed::ALL.into_iter().find(|fixed| fixed.name() == word) {
        return Some(Type::Fixed(fixed));
    }
    Some(match word {
        "string" => Type::String,
        "bytes" => Type::Bytes,
        name if name.starts_with(|c: char| c.is_ascii_uppercase()) => Type::Struct(name.to_owned()),
        _ => return None,
    })
}

/// Validates the constraints that span a whole schema file.
fn check(api: &Api) -> Result<(), SchemaError> {
    let names: Vec<&str> = api.structs.iter().map(|part| part.name.as_str()).collect();
    for (index, part) in api.structs.iter().enumerate() {
        if names[..index].contains(&part.name.as_str()) {
            return Err(SchemaError::DuplicateStruct(part.name.clone()));
        }
        let mut above = None;
        for field in &part.fields {
            let qualified_name = || format!("{}::{}", part.name, field.name);
            if let Type::Struct(name) = element(&field.kind)
                && !names.contains(&name.as_str())
            {
                return Err(SchemaError::UnknownStruct { field: qualified_name(), name: name.clone() });
            }
            if let Some(tag) = field.tag {
                if above.is_some_and(|above| tag <= above) {
                    return Err(SchemaError::TagOrder(qualified_name()));
                }
                if !api.is_flexible(field.versions.first) {
                    return Err(SchemaError::TagInNonFlexibleVersion(qualified_name()));
                }
                above = Some(tag);
            }
        }
    }
    let sides = [format!("{}Request", api.name), format!("{}Response", api.name)];
    if !sides.iter().all(|side| names.contains(&side.as_str())) {
        return Err(SchemaError::MissingMessage);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMA: &str = "# Asks.\napi Ask 7 versions 1-4 flexible 3\nrequest\n  names []Name null 2+ # which\n    \
                         text string\n    id uuid 4+\n  wait i32 3-4 tag 0 default -1\nresponse\n  code i16\n";

    #[test]
    fn schema_parses_into_structs_in_order() {
        let api = parse(SCHEMA).unwrap();
        assert_eq!((api.key, api.module().as_str(), api.versions.to_string().as_str()), (7, "ask", "1-4"));
        let names: Vec<&str> = api.structs.iter().map(|part| part.name.as_str()).collect();
        assert_eq!(names, ["AskRequest", "Name", "AskResponse"]);
        let names = &api.request().fields[0];
        assert_eq!(names.nullable, Some(Versions { first: 2, last: 4 }));
        assert_eq!(names.comment, "which");
        assert_eq!(api.struct_size_min(api.part("Name"), 1), 2);
        assert_eq!(api.struct_size_min(api.part("Name"), 4), 1 + 16 + 1);
    }

    #[test]
    fn schema_errors_report_their_location() {
        for (from, to, error) in [
            ("flexible 3", "flexible", "line 2: expected `api Name key versions a-b flexible c`"),
            ("code i16", "code i15", "line 9: invalid field definition or version range"),
            ("uuid 4+", "uuid 5+", "line 6: invalid field definition or version range"),
            ("[]Name null", "[]string null", "line 4: only a struct can have nested fields"),
            ("response", "request", "duplicate struct AskRequest"),
            ("code i16", "code Code", "AskResponse::code: unknown struct Code"),
            ("3-4 tag 0", "2-4 tag 0", "AskRequest::wait: tagged field in a non-flexible version"),
        ] {
            assert_eq!(parse(&SCHEMA.replace(from, to)).unwrap_err().to_string(), error);
        }
    }
}
