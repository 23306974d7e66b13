//! Checks that the generated message files in the repository are up to date with the schema.

use std::collections::BTreeSet;
use std::fs;

#[test]
fn checked_in_messages_match_generator_output() {
    let files = sakia_codegen::generate().unwrap();
    let mut expected = BTreeSet::new();
    for file in &files {
        let text = fs::read_to_string(&file.path).unwrap_or_default();
        assert!(text == file.text, "{} differs: run `cargo run -p sakia-codegen`", file.path.display());
        expected.insert(file.path.file_name().unwrap().to_owned());
    }
    for entry in fs::read_dir(sakia_codegen::protocol_dir().join("src/messages")).unwrap() {
        let name = entry.unwrap().file_name();
        assert!(expected.contains(&name), "{} has no schema file", name.display());
    }
}
