//! An image's runtime configuration.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;
use serde_json::Value;

use super::user::User;
use crate::secret::Values;
use crate::tree::Dir;

/// More than any `/etc/passwd` of an image.
const ETC_BYTES_MAX: u64 = 4 << 20;

/// This machine's CPU architecture, as images name it.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The `config` member of an image's configuration.
#[derive(Debug, Default)]
pub(crate) struct Config(Value);

impl Config {
    pub(crate) fn of(mut whole: Value) -> Self {
        Self(whole.get_mut("config").map(Value::take).unwrap_or_default())
    }

    fn words(&self, key: &str) -> Vec<String> {
        let words = self.0[key].as_array().into_iter().flatten();
        words.filter_map(|word| word.as_str().map(str::to_owned)).collect()
    }

    /// Its `ENV`.
    pub(crate) fn environment(&self) -> Values {
        let entries = self.words("Env");
        let variables = entries
            .iter()
            .filter(|entry| !entry.contains('\0'))
            .filter_map(|entry| entry.split_once('='));
        let named = variables.filter(|(name, _)| !name.is_empty());
        named.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns the arguments to prepend to a lease's command, following
    /// `docker run [--entrypoint PROGRAM] IMAGE COMMAND`.
    pub(crate) fn command_prefix(&self, entrypoint: Option<&str>, command: &[String]) -> io::Result<Vec<String>> {
        let mut words = entrypoint.map_or_else(|| self.words("Entrypoint"), |program| vec![program.to_owned()]);
        // `ENTRYPOINT [""]` clears that of the base image.
        if words == [""] {
            words.clear();
        }
        if entrypoint.is_none() && command.is_empty() {
            words.extend(self.words("Cmd"));
        }
        match words.iter().chain(command).next() {
            _ if words.iter().any(|word| word.contains('\0')) => {
                Err(io::Error::other("the image's command contains NUL"))
            }
            Some(program) if !program.is_empty() => Ok(words),
            _ => Err(io::Error::other(
                "the image has no ENTRYPOINT or CMD; give a command after `--`",
            )),
        }
    }

    /// Its `WORKDIR`, absolute.
    pub(crate) fn directory(&self, root: &Path) -> io::Result<String> {
        let named = Path::new("/").join(self.0["WorkingDir"].as_str().unwrap_or_default());
        let named = crate::tree::normal(&named);
        // Outputs are read from the writable layer, which has them under their real paths. A mount covers the image's /workspace.
        let real = match named.starts_with(super::WORKSPACE) {
            true => named,
            false => Dir::open(root, None)?.resolve_links(&named),
        };
        Ok(real.to_string_lossy().into_owned())
    }

    /// Its `STOPSIGNAL`, such as `SIGINT`, `int` or `2`. Real-time and unknown signals count as none.
    pub(crate) fn stop_signal(&self) -> Option<i32> {
        let name = self.0["StopSignal"].as_str()?.to_ascii_uppercase();
        let signal = match name.parse::<i32>() {
            Ok(number) => Signal::try_from(number),
            Err(_) => format!("SIG{}", name.strip_prefix("SIG").unwrap_or(&name)).parse(),
        };
        signal.ok().map(|signal| signal as i32)
    }

    /// Resolves `USER` against the accounts in the unpacked image.
    pub(crate) fn user(&self, root: &Path) -> io::Result<User> {
        Self::find_user(self.0["User"].as_str().unwrap_or_default(), root)
    }

    /// The uid of `USER`, unless that takes the image's `/etc/passwd`.
    pub(crate) fn uid_without_files(&self) -> Option<u32> {
        let user = self.0["User"].as_str().unwrap_or_default().split(':').next()?;
        User::find(user, "", "").ok().map(|user| user.uid)
    }

    /// The directory in which its build left settings and caches: `HOME`, or the home of its `USER` or of root.
    pub(crate) fn home(&self, root: &Path) -> Option<PathBuf> {
        let of = |user: io::Result<User>| Some(user.ok()?.account?.1);
        let of_root = of(Self::find_user("0", root)).or_else(|| Some("/root".to_owned()));
        let candidates = [self.environment().remove("HOME"), of(self.user(root)), of_root];
        super::image_files::home_of(root, &candidates.into_iter().flatten().collect::<Vec<_>>())
    }

    fn find_user(named: &str, root: &Path) -> io::Result<User> {
        let read = |name: &str| {
            let file = Dir::open(root, None).and_then(|root| root.read_through_links(name.as_ref()));
            file.and_then(|file| io::read_to_string(file.take(ETC_BYTES_MAX)))
                .unwrap_or_default()
        };
        User::find(named, &read("etc/passwd"), &read("etc/group"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stop_signal_is_a_name_or_a_number() {
        let signals = ["SIGQUIT", "int", "2", "SIGRTMIN+3", "0", ""]
            .map(|name| Config(json!({ "StopSignal": name })).stop_signal());
        assert_eq!(signals, [Some(3), Some(2), Some(2), None, None, None]);
    }

    #[test]
    fn entrypoint_and_cmd_combine_as_under_docker() {
        // (image config, --entrypoint, the lease's command, the resulting command line)
        let both = json!({ "Entrypoint": ["serve", "-v"], "Cmd": ["--help"] });
        for (config, entrypoint, command, expected) in [
            (&both, None, "", Some("serve -v --help")),
            (&both, None, "--port 80", Some("serve -v --port 80")),
            (&both, Some("sh"), "", Some("sh")),
            (&both, Some("sh"), "-c ls", Some("sh -c ls")),
            (&both, Some(""), "ls", Some("ls")),
            (&json!({ "Entrypoint": [""], "Cmd": ["bash"] }), None, "", Some("bash")),
            (&json!({ "Entrypoint": null, "Cmd": ["bash"] }), None, "ls", Some("ls")),
            (&json!({ "Cmd": ["a\0"] }), None, "", None),
            (&json!({ "Cmd": [""] }), None, "", None),
            (&json!("nonsense"), None, "", None),
        ] {
            let command: Vec<_> = command.split_whitespace().map(str::to_owned).collect();
            let command_prefix = Config(config.clone()).command_prefix(entrypoint, &command).ok();
            assert_eq!(
                command_prefix
                    .map(|words| [words, command].concat().join(" "))
                    .as_deref(),
                expected,
                "{config}"
            );
        }
    }
}
