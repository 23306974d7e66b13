//! Writes the .tar.gz file and its manifest. Every method that adds a file redacts it.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde_json::{Value, json};
use usize_cast::FromUsize;

use crate::cluster::redact::{Redactions, Redactor};
use crate::error::CliError;
use crate::progress::Progress;
use crate::properties::{self, Properties};

/// Only the owner may read the archive and the files that are extracted from it.
const MODE: u32 = 0o600;

/// What an archive contains and what it lacks.
#[derive(Serialize, Default)]
pub(super) struct Manifest {
    sakia_version: &'static str,
    created_at: String,
    pub(super) included: Vec<IncludedFile>,
    pub(super) failed: Vec<FailedFile>,
}

#[derive(Serialize)]
pub(super) struct IncludedFile {
    file: String,
    bytes: usize,
    pub(super) redacted: Redactions,
}

#[derive(Serialize)]
pub(super) struct FailedFile {
    pub(super) file: String,
    pub(super) error: String,
}

pub(super) struct Archive {
    path: PathBuf,
    /// The directory in the archive that contains all files.
    dir: String,
    /// After an error, nothing more is written.
    builder: io::Result<tar::Builder<GzEncoder<File>>>,
    redactor: Redactor,
    manifest: Manifest,
    pub(super) progress: Progress,
}

impl Archive {
    /// Creates the file. An existing one is never replaced, because other users may be able to read it.
    pub(super) fn create(path: &Path, dir: String, redactor: Redactor, progress: Progress) -> Result<Self, CliError> {
        let file = OpenOptions::new().write(true).create_new(true).mode(MODE).open(path).map_err(|error| {
            CliError::invalid(format!("cannot create {}: {error}; choose another file with --output", path.display()))
        })?;
        let builder = Ok(tar::Builder::new(GzEncoder::new(file, Compression::fast())));
        Ok(Self { path: path.to_owned(), dir, builder, redactor, manifest: Manifest::default(), progress })
    }

    pub(super) fn add_json(&mut self, name: &str, value: Result<Value, CliError>) {
        self.add(name, value, |redactor, mut value, redacted| {
            redactor.redact_json(&mut value, redacted);
            // This is much faster than `Display` for the megabytes of a large cluster.
            serde_json::to_string_pretty(&value).expect("a value can be represented in JSON") + "\n"
        });
    }

    pub(super) fn add_text(&mut self, name: &str, text: Result<String, CliError>) {
        self.add(name, text, |redactor, text, redacted| redactor.redact_text(&text, redacted));
    }

    pub(super) fn add_properties(&mut self, name: &str, properties: Result<Properties, CliError>) {
        self.add(name, properties, |redactor, properties, redacted| {
            properties::to_text(&redactor.redact_properties(properties, redacted))
        });
    }

    /// Adds the configs of several resources as one JSON object.
    pub(super) fn add_configs(&mut self, name: &str, configs: Result<Vec<(String, Properties)>, CliError>) {
        self.add(name, configs, |redactor, configs, redacted| {
            let redact = |(name, configs)| (name, json!(redactor.redact_properties(configs, redacted)));
            format!("{:#}\n", Value::Object(configs.into_iter().map(redact).collect()))
        });
    }

    pub(super) fn add_failure(&mut self, name: &str, error: &CliError) {
        let error = self.redactor.redact_text(&error.to_string(), &mut Redactions::new());
        self.manifest.failed.push(FailedFile { file: name.to_owned(), error });
    }

    fn add<T>(
        &mut self,
        name: &str,
        content: Result<T, CliError>,
        render: impl FnOnce(&Redactor, T, &mut Redactions) -> String,
    ) {
        self.progress.set_message(name);
        let content = match content {
            Ok(content) => content,
            Err(error) => return self.add_failure(name, &error),
        };
        let mut redacted = Redactions::new();
        let text = render(&self.redactor, content, &mut redacted);
        self.write(name, &text);
        self.manifest.included.push(IncludedFile { file: name.to_owned(), bytes: text.len(), redacted });
        self.progress.advance(1);
    }

    fn write(&mut self, name: &str, text: &str) {
        let Ok(builder) = &mut self.builder else { return };
        let mut header = tar::Header::new_gnu();
        header.set_size(u64::from_usize(text.len()));
        header.set_mode(MODE);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        if let Err(error) = builder.append_data(&mut header, format!("{}/{name}", self.dir), text.as_bytes()) {
            self.builder = Err(error);
        }
    }

    /// Adds the manifest and completes the file.
    ///
    /// # Errors
    /// If any write has failed, the incomplete file is deleted.
    pub(super) fn finish(mut self, created_at: &str) -> Result<Manifest, CliError> {
        self.manifest.sakia_version = env!("CARGO_PKG_VERSION");
        created_at.clone_into(&mut self.manifest.created_at);
        self.write("manifest.json", &format!("{:#}\n", json!(self.manifest)));
        if let Err(error) = self.builder.and_then(tar::Builder::into_inner).and_then(GzEncoder::finish) {
            let _ = fs::remove_file(&self.path);
            return Err(CliError::failed(format!("failed to write {}: {error}", self.path.display())));
        }
        Ok(self.manifest)
    }
}
