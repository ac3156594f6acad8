//! Named contexts: one credentials file for each cluster or identity.
//!
//! `credentials.toml` is the context `default`. Others are `contexts/NAME.toml`, and the file `context` names the current one.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use holdfast_base::text;

use super::CredentialsError;

/// The context that `holdfast init` and `holdfast join` write.
pub const DEFAULT: &str = "default";
/// The variable that overrides the current context.
pub const VARIABLE: &str = "HOLDFAST_CONTEXT";
const NAME_BYTES_MAX: usize = 63;

/// Checks a context's name, which becomes a file name.
///
/// # Errors
/// When the name is invalid.
pub fn parse_name(name: &str) -> Result<String, String> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    is_valid.then(|| name.to_owned()).ok_or_else(|| {
        format!(
            "invalid context name {name:?}; use up to {NAME_BYTES_MAX} ASCII letters, digits, `.`, `_` and `-`, starting \
             with a letter or digit"
        )
    })
}

/// A user's configuration directory.
#[derive(Debug, Clone)]
pub struct Contexts(PathBuf);

impl Contexts {
    /// Locates the directory.
    ///
    /// # Errors
    /// When no variable says where it is.
    pub fn locate(env: &dyn Fn(&str) -> Option<String>) -> Result<Self, CredentialsError> {
        let set = |name: &str| env(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let directory = set("HOLDFAST_CONFIG").or_else(|| set("XDG_CONFIG_HOME").map(|base| base.join("holdfast")));
        // Before HOME, which Git Bash sets and PowerShell does not.
        let directory = directory.or_else(|| Some(set("APPDATA").filter(|_| cfg!(windows))?.join("holdfast")));
        let directory = directory.or_else(|| set("HOME").map(|home| home.join(".config").join("holdfast")));
        directory.map(Self).ok_or(CredentialsError::NoFolder)
    }

    /// Returns the file of a context whose name passed [`parse_name`].
    pub fn path(&self, name: &str) -> PathBuf {
        match name {
            DEFAULT => self.0.join("credentials.toml"),
            _ => self.0.join("contexts").join(format!("{name}.toml")),
        }
    }

    /// Returns the file of a context that exists. `default` need not, because variables can stand in for it.
    ///
    /// # Errors
    /// When there is no such context.
    pub fn existing(&self, name: &str) -> Result<PathBuf, CredentialsError> {
        let path = self.path(name);
        if name == DEFAULT || path.try_exists().map_err(unreadable(&path))? {
            return Ok(path);
        }
        let cause = format!("context `{name}` does not exist; see `holdfast context list`");
        Err(unreadable(&path)(io::Error::new(ErrorKind::NotFound, cause)))
    }

    /// Returns the context that commands use: the one in [`VARIABLE`], or else the current one.
    ///
    /// # Errors
    /// When its name cannot be read or is invalid.
    pub fn selected(&self, env: &dyn Fn(&str) -> Option<String>) -> Result<String, CredentialsError> {
        let path = self.0.join("context");
        let (source, name) = match env(VARIABLE).filter(|name| !name.is_empty()) {
            Some(name) => (Path::new(VARIABLE), name),
            None => match fs::read(&path) {
                Ok(bytes) => (path.as_path(), text::decode(&bytes)),
                Err(error) if is_absent(&error) => return Ok(DEFAULT.to_owned()),
                Err(error) => return Err(unreadable(&path)(error)),
            },
        };
        match name.trim() {
            "" => Ok(DEFAULT.to_owned()),
            name => parse_name(name).map_err(|cause| unreadable(source)(io::Error::other(cause))),
        }
    }

    /// Makes a context the current one.
    ///
    /// # Errors
    /// When the `context` file cannot be written.
    pub fn select(&self, name: &str) -> Result<(), CredentialsError> {
        let (path, temporary) = (self.0.join("context"), format!("context.{}", std::process::id()));
        let temporary = self.0.join(temporary);
        // A concurrent command that read an empty file would use the default cluster.
        fs::create_dir_all(&self.0)
            .and_then(|()| fs::write(&temporary, format!("{name}\n")))
            .and_then(|()| fs::rename(&temporary, &path))
            .map_err(|source| CredentialsError::Write { path, source })
    }

    /// Lists the contexts by name.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn names(&self) -> Result<Vec<String>, CredentialsError> {
        let directory = self.0.join("contexts");
        let mut names: Vec<String> = match fs::read_dir(&directory) {
            Ok(entries) => entries
                .filter_map(|entry| parse_name(entry.ok()?.file_name().to_str()?.strip_suffix(".toml")?).ok())
                .filter(|name| name != DEFAULT)
                .collect(),
            Err(error) if is_absent(&error) => Vec::new(),
            Err(error) => return Err(unreadable(&directory)(error)),
        };
        names.extend(self.path(DEFAULT).exists().then(|| DEFAULT.to_owned()));
        names.sort();
        Ok(names)
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> CredentialsError {
    move |source| CredentialsError::Read {
        path: path.to_owned(),
        source,
    }
}
