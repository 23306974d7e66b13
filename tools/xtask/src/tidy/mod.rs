//! Checks rules about the repository that the compiler does not enforce. Each violation is reported as one line.

mod crates;
mod doc_paths;
mod golden_files;
mod impl_blocks;
mod modules;
mod sources;

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::steps::root;
use impl_blocks::ImplBlocks;

const SOURCE_DIRS: &[&str] = &["protocol", "metrics", "remote", "engine", "tools", "benches", "perf"];

pub(crate) fn violations() -> Vec<String> {
    let mut violations = crates::violations();
    violations.extend(doc_paths::violations());
    violations.extend(golden_files::violations());
    let mut files = Vec::new();
    for dir in SOURCE_DIRS {
        if let Err(error) = find_sources(&root().join(dir), &mut files) {
            violations.push(format!("{dir}: {error}"));
        }
    }
    files.sort_unstable();
    let mut impl_blocks = ImplBlocks::default();
    for file in files {
        let path = file.strip_prefix(root()).expect("the file is below the root").display().to_string();
        match fs::read_to_string(&file) {
            // These files spell out the patterns that they look for.
            Ok(_) if path.starts_with("tools/xtask/src/tidy/") => {}
            Ok(text) => {
                violations.extend(sources::violations(&path, &text));
                violations.extend(modules::violations(&path, &text));
                impl_blocks.scan(&path, &text);
            }
            Err(error) => violations.push(format!("{path}: {error}")),
        }
    }
    violations.extend(impl_blocks.violations());
    violations
}

fn find_sources(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            find_sources(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(())
}

/// Returns the lines of a source file without their comments, numbered from 1.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(|line| line.split("//").next().unwrap_or_default()))
}
