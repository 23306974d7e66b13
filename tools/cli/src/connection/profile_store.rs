//! The files of saved profiles, below `$XDG_CONFIG_HOME/sakia` or `~/.config/sakia`.
//!
//! `profiles/NAME.properties` has the client properties of a profile, and `default-profile` names the default.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use crate::error::CliError;
use crate::private_file;
use crate::properties::{self, Properties};

pub(super) const PROFILE_VARIABLE: &str = "SAKIA_PROFILE";

const EXTENSION: &str = ".properties";

pub(super) struct ProfileStore {
    /// `None` if the user has no configuration directory.
    pub(super) dir: Option<PathBuf>,
    /// The value of [`PROFILE_VARIABLE`].
    pub(super) variable: Option<String>,
}

impl ProfileStore {
    pub(super) fn from_environment() -> Self {
        let dir_in = |name| env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
        let config_dir = dir_in("XDG_CONFIG_HOME").or_else(|| Some(dir_in("HOME")?.join(".config")));
        let variable = env::var(PROFILE_VARIABLE).ok().filter(|name| !name.is_empty());
        Self { dir: config_dir.map(|dir| dir.join("sakia")), variable }
    }

    fn dir(&self) -> Result<&Path, CliError> {
        self.dir.as_deref().ok_or_else(|| CliError::invalid("profiles need a directory; set HOME or XDG_CONFIG_HOME"))
    }

    /// Returns the file of a profile, which need not exist.
    pub(super) fn path(&self, name: &str) -> Result<PathBuf, CliError> {
        let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|character| character.is_ascii_alphanumeric() || "._-".contains(character));
        if !is_valid {
            let rule = "use letters, digits, `.`, `_` and `-`, and begin with a letter or digit";
            return Err(CliError::invalid(format!("`{name}` is not a valid profile name; {rule}")));
        }
        Ok(self.dir()?.join("profiles").join(format!("{name}{EXTENSION}")))
    }

    /// Returns the file of a profile, and fails if it does not exist.
    pub(super) fn existing_path(&self, name: &str) -> Result<PathBuf, CliError> {
        let missing = || CliError::invalid(format!("profile {name} does not exist; `sakia profile list` shows all"));
        Some(self.path(name)?).filter(|path| path.try_exists().unwrap_or(true)).ok_or_else(missing)
    }

    /// Returns the names of all profiles, in order.
    pub(super) fn names(&self) -> Result<Vec<String>, CliError> {
        let entries = fs::read_dir(self.dir()?.join("profiles")).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(EXTENSION)?.to_owned()));
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        Ok(names)
    }

    pub(super) fn read(&self, name: &str) -> Result<Properties, CliError> {
        properties::read_file(&self.existing_path(name)?)
    }

    /// Returns the name of the profile that applies if the command line names none.
    pub(super) fn implicit_name(&self) -> Option<String> {
        self.variable.clone().or_else(|| self.default_name())
    }

    /// Returns the properties of the implicit profile, or none if there is no such profile.
    pub(super) fn read_implicit(&self) -> Result<Properties, CliError> {
        self.implicit_name().map_or_else(|| Ok(Properties::new()), |name| self.read(&name))
    }

    pub(super) fn write(&self, name: &str, properties: &Properties) -> Result<(), CliError> {
        private_file::write(&self.path(name)?, &properties::to_text(properties))
    }

    /// Deletes a profile. If it was the default, there is none afterwards.
    pub(super) fn delete(&self, name: &str) -> Result<(), CliError> {
        let path = self.existing_path(name)?;
        if self.default_name().as_deref() == Some(name) {
            self.set_default(None)?;
        }
        remove(&path)
    }

    fn default_path(&self) -> Result<PathBuf, CliError> {
        Ok(self.dir()?.join("default-profile"))
    }

    pub(super) fn default_name(&self) -> Option<String> {
        let text = sakia_io::user_file::read_text(self.default_path().ok()?).ok()?;
        Some(text.trim().to_owned()).filter(|name| !name.is_empty())
    }

    pub(super) fn set_default(&self, name: Option<&str>) -> Result<(), CliError> {
        let Some(name) = name else { return remove(&self.default_path()?) };
        self.existing_path(name)?;
        private_file::write(&self.default_path()?, &format!("{name}\n"))
    }
}

fn remove(path: &Path) -> Result<(), CliError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(CliError::failed(format!("cannot delete {}: {error}", path.display())))
        }
        _ => Ok(()),
    }
}
