//! Writes the `sakia` commands that pages suggest for changes.
//!
//! Clients choose many of the names in them, and operators paste them into a shell. A command therefore consists of
//! printable ASCII only, which a template shows unchanged, and it is never truncated.

use std::fmt::Write;

/// The maximum length of a command, which bounds the weight of a page.
const COMMAND_BYTES_MAX: usize = 600;

/// The number of rows on a page whose rows have commands.
pub(crate) const PAGE_SIZE: usize = 25;

/// Returns the command line for `sakia` with these arguments, or `None` if it is too long or has a NUL character.
///
/// The caller must keep a name from being taken for an option, with `--option=NAME` or [`with_operand`].
pub(crate) fn command<S: AsRef<str>>(arguments: impl IntoIterator<Item = S>) -> Option<String> {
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
pub(crate) fn with_operand(arguments: &[&str], name: &str) -> Option<String> {
    command(arguments.iter().copied().chain(name.starts_with('-').then_some("--")).chain([name]))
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
    }
}
