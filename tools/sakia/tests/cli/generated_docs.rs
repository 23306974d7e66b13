//! Checks that the generated documentation pages are up to date.

use std::path::Path;
use std::process::Command;

#[test]
fn generated_pages_match_the_code() {
    for (name, subcommand) in [("CONFIGURATION.md", "settings"), ("METRICS.md", "metrics")] {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(name);
        let text = std::fs::read_to_string(&page).unwrap_or_default();
        let printed = Command::new(env!("CARGO_BIN_EXE_sakia")).arg(subcommand).output().expect("the program starts");
        assert!(text.as_bytes() == printed.stdout, "{} differs: run `cargo xtask docs`", page.display());
    }
}
