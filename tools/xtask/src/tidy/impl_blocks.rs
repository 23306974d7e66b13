//! Checks that no type has its methods spread over many files. Such a type should be several types.

use std::collections::{BTreeMap, BTreeSet};

use super::code_lines;

const FILES_PER_TYPE_MAX: usize = 4;

/// The files that contain an inherent `impl` block, by crate directory and type name.
#[derive(Default)]
pub(super) struct ImplBlocks(BTreeMap<(String, String), BTreeSet<String>>);

impl ImplBlocks {
    /// Records the top-level `impl` blocks of a file that rustfmt has formatted. Test files are ignored.
    pub(super) fn scan(&mut self, path: &str, text: &str) {
        let Some((crate_dir, module)) = path.split_once("/src/") else { return };
        if module.contains("tests") {
            return;
        }
        for name in code_lines(text).filter_map(|(_, code)| implemented_type(code)) {
            self.0.entry((crate_dir.to_owned(), name.to_owned())).or_default().insert(path.to_owned());
        }
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for ((crate_dir, name), files) in &self.0 {
            if files.len() > FILES_PER_TYPE_MAX {
                violations.push(format!(
                    "{crate_dir}: `{name}` has methods in more than {FILES_PER_TYPE_MAX} files; move a concern into a \
                     type that owns its state: {files:?}"
                ));
            }
        }
        violations
    }
}

/// Returns the name of the type if `line` opens an inherent `impl` block.
fn implemented_type(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl")?;
    if rest.contains(" for ") {
        return None;
    }
    let path = if rest.starts_with('<') { rest.split_once("> ")?.1 } else { rest.strip_prefix(' ')? };
    path.split([' ', '<']).next()?.rsplit("::").next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inherent_blocks_count() {
        assert_eq!(implemented_type("impl Log {"), Some("Log"));
        assert_eq!(implemented_type("impl<T: Into<u8>> super::Log<T> {"), Some("Log"));
        assert_eq!(implemented_type("impl Drop for Log {"), None);
    }

    #[test]
    fn a_type_with_methods_in_five_files_of_one_crate_is_reported() {
        let mut blocks = ImplBlocks::default();
        for path in ["a/src/1.rs", "a/src/2.rs", "a/src/3.rs", "a/src/4.rs", "a/src/tests.rs", "b/src/5.rs"] {
            blocks.scan(path, "impl Log {\n}\nimpl Log {\n}\n");
        }
        assert!(blocks.violations().is_empty());
        blocks.scan("a/src/5.rs", "impl Log {\n}\n");
        assert_eq!(blocks.violations().len(), 1);
    }
}
