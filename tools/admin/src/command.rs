//! Writes the `sakia` commands that console pages and reports suggest for changes.
//!
//! Clients choose many of the names in them, and operators paste them into a shell. A command therefore consists of
//! printable ASCII only, which a template shows unchanged, and it is never truncated.

use std::fmt::Write;

use sakia_metadata::acl::{AclBinding, PatternType, Permission, ResourceType};

/// The maximum length of a command, which bounds the weight of a page.
const COMMAND_BYTES_MAX: usize = 600;

/// Returns the command line for `sakia` with these arguments, or `None` if it is too long or has a NUL character.
///
/// The caller must keep a name from being taken for an option, with `--option=NAME` or [`with_operand`].
pub fn command<S: AsRef<str>>(arguments: impl IntoIterator<Item = S>) -> Option<String> {
    let mut line = "sakia".to_owned();
    for argument in arguments {
        let argument = argument.as_ref();
        if argument.contains('\0') || argument.len() > COMMAND_BYTES_MAX {
            return None;
        }
        line.push(' ');
        // The name of an option stays outside the quotes, which is easier to read.
        match argument.split_once('=') {
            Some((option, value)) if option.starts_with("--") => line.extend([quote(option), "=".into(), quote(value)]),
            _ => line.push_str(&quote(argument)),
        }
    }
    (line.len() <= COMMAND_BYTES_MAX).then_some(line)
}

/// Like [`command`], with a name as the last argument.
pub fn with_operand(arguments: &[&str], name: &str) -> Option<String> {
    command(arguments.iter().copied().chain(name.starts_with('-').then_some("--")).chain([name]))
}

/// Inserts options into a line from [`command`], after its two subcommands. They do not count against its length.
pub fn with_options(line: &str, options: &[String]) -> String {
    let mut words = Vec::from_iter(line.splitn(4, ' ').map(str::to_owned));
    let at = words.len().min(3);
    words.splice(at..at, options.iter().map(|option| quote(option)));
    words.join(" ")
}

/// Returns a comment about a name for a list of commands. The name is quoted, because not every shell has comments.
pub fn comment(text: &str, name: &str) -> String {
    format!("# {text} {}", quote(name))
}

/// Returns the command that creates an ACL, unless `sakia acl` has no option for its type of resource.
pub fn create_acl(acl: &AclBinding) -> Option<String> {
    let arguments = acl_arguments("create", acl)?;
    command(arguments.iter().filter(|argument| !["--allow", "--literal"].contains(&argument.as_str())))
}

/// Like [`create_acl`], for a command whose filter matches only this ACL.
pub fn delete_acl(acl: &AclBinding) -> Option<String> {
    command(acl_arguments("delete", acl)?)
}

fn acl_arguments(verb: &str, acl: &AclBinding) -> Option<[String; 8]> {
    let name = &acl.resource_name;
    let resource = match acl.resource_type {
        ResourceType::Topic => format!("--topic={name}"),
        ResourceType::Group => format!("--group={name}"),
        ResourceType::TransactionalId => format!("--transactional-id={name}"),
        ResourceType::Cluster => "--cluster".to_owned(),
        ResourceType::DelegationToken | ResourceType::User => return None,
    };
    Some([
        "acl".to_owned(),
        verb.to_owned(),
        format!("--principal={}", acl.principal),
        format!("--host={}", acl.host),
        if acl.permission == Permission::Deny { "--deny" } else { "--allow" }.to_owned(),
        format!("--operation={:?}", acl.operation),
        resource,
        if acl.pattern_type == PatternType::Prefixed { "--prefixed" } else { "--literal" }.to_owned(),
    ])
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quote(word: &str) -> String {
    let is_printable = |byte: u8| byte.is_ascii_graphic() || byte == b' ';
    // zsh expands a leading equals sign.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/=".contains(&byte);
    if !word.is_empty() && !word.starts_with('=') && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    if word.bytes().all(is_printable) {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    // Only harmless characters stay as they are, because an older shell takes `$'...'` for ordinary quotes.
    let mut quoted = "$'".to_owned();
    for byte in word.bytes() {
        let _ = if is_plain(byte) { write!(quoted, "{}", char::from(byte)) } else { write!(quoted, "\\{byte:03o}") };
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_single_words_that_the_shell_does_not_interpret() {
        for (name, expected) in [
            ("User:a-1.b", "User:a-1.b"),
            ("*", "'*'"),
            ("=ls", "'=ls'"),
            ("a'; rm -rf $HOME", r"'a'\''; rm -rf $HOME'"),
            ("a\n'\u{202e}1", r"$'a\012\047\342\200\2561'"),
            ("--yes", "-- --yes"),
            ("--$(id)=`id`", "-- '--$(id)'='`id`'"),
        ] {
            assert_eq!(with_operand(&["user", "delete"], name), Some(format!("sakia user delete {expected}")));
        }
        assert_eq!(command(["--topic=a b", "--group="]).unwrap(), "sakia --topic='a b' --group=''");
        assert_eq!([command(["a\0"]), command(["'".repeat(200)])], [None, None]);
        assert_eq!(comment("no command for", "$(id)\nid"), r"# no command for $'\044\050id\051\012id'");
    }

    #[test]
    fn options_come_before_the_operands() {
        let line = with_operand(&["user", "create"], "-a  b").unwrap();
        let options = ["-b", "[::1]:9092"].map(str::to_owned);
        assert_eq!(with_options(&line, &options), "sakia user create -b '[::1]:9092' -- '-a  b'");
    }
}
