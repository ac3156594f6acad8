//! Keeps entries in a marked block at the top of `~/.ssh/config`.
//!
//! OpenSSH uses the first value that it reads, so nothing below can override them. The block ends with `Host *`, which
//! keeps the options that follow it global. An `Include` would do too, but Paramiko and some editors do not follow one.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use holdfast_base::text;

const BEGIN: &str =
    "# Begin of the entries that `holdfast ssh-config --install` writes. Put your own options below them.";
const END: &str = "# End of Holdfast's entries.";
/// What a user's defaults could otherwise make incompatible with the server.
const OVERRIDES: [&str; 5] = [
    "CanonicalizeHostname no",
    "HostKeyAlgorithms ssh-ed25519",
    "PreferredAuthentications publickey",
    "ProxyUseFdpass no",
    "PubkeyAuthentication yes",
];
/// The settings without which an entry does not connect, as `ssh -G` names them.
const ESSENTIAL: [&str; 5] = [
    "user",
    "proxycommand",
    "proxyjump",
    "hostkeyalias",
    "userknownhostsfile",
];
/// As in Linux.
const LINKS_MAX: usize = 40;

/// An OpenSSH configuration. It is bytes, because comments and paths may be in any encoding.
pub(super) struct UserConfig {
    /// Everything outside the block.
    own: Vec<u8>,
    /// The block's entries, each starting with its `Host` line.
    entries: Vec<String>,
}

/// Returns a line's keyword in lower case, and its arguments.
fn words(line: &[u8]) -> (String, Vec<String>) {
    let line = String::from_utf8_lossy(line);
    let mut words = line
        .split([' ', '\t', '\r', '\n', '=', '"'])
        .filter(|word| !word.is_empty());
    (
        words.next().unwrap_or_default().to_lowercase(),
        words.map(str::to_owned).collect(),
    )
}

fn starts_section(line: &[u8]) -> bool {
    matches!(words(line).0.as_str(), "host" | "match")
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

impl UserConfig {
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        read(path).map(|bytes| Self::parse(&bytes))
    }

    fn parse(bytes: &[u8]) -> Self {
        // OpenSSH reads no UTF-16, which PowerShell writes, and a byte order mark only on Windows.
        let utf16 = matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]).then(|| text::decode(bytes));
        let bytes = text::without_bom(utf16.as_ref().map_or(bytes, String::as_bytes));
        let lines = Vec::from_iter(bytes.split_inclusive(|byte| *byte == b'\n'));
        let find = |marker: &str| lines.iter().position(|line| line.trim_ascii() == marker.as_bytes());
        let Some((begin, end)) = find(BEGIN).zip(find(END)).filter(|(begin, end)| begin < end) else {
            return Self {
                own: bytes.to_vec(),
                entries: Vec::new(),
            };
        };
        let (above, block, below) = (&lines[..begin], &lines[begin + 1..end], &lines[end + 1..]);
        // Another program may have put a section above the block, which must not extend over what is below.
        let reset: &[&[u8]] = if above.iter().any(|line| starts_section(line)) {
            &[b"Host *\n"]
        } else {
            &[]
        };
        let sections = block.chunk_by(|_, next| !starts_section(next));
        let entries = sections.map(|lines| text::with_lf(String::from_utf8_lossy(&lines.concat()).trim()));
        Self {
            own: [above, reset, below].concat().concat(),
            entries: entries.filter(|entry| !entry.is_empty() && entry != "Host *").collect(),
        }
    }

    /// Whether the user has an entry that leads from this name to a machine of their own.
    pub(super) fn names_another_host(&self, name: &str) -> bool {
        // Only OpenSSH follows `Include` and `Match`, but it may not be installed.
        let evaluated = evaluate(&self.own, name).map(|settings| {
            let is_default = |line: &&str| line.strip_prefix("hostname ") == Some(&name.to_lowercase());
            let settings = Vec::from_iter(settings.lines().filter(|line| !is_default(line)));
            format!("\nHost {name}\n{}", settings.join("\n"))
        });
        let config = [&self.own, evaluated.unwrap_or_default().as_bytes()].concat();
        let lines = Vec::from_iter(config.split(|byte| *byte == b'\n'));
        lines.chunk_by(|_, next| !starts_section(next)).any(|section| {
            let settings = Vec::from_iter(section.iter().map(|line| words(line)));
            let has = |wanted: &str, test: &dyn Fn(&str) -> bool| {
                settings
                    .iter()
                    .any(|(key, values)| key == wanted && values.iter().any(|value| test(value)))
            };
            has("host", &|host| host == name)
                && has("hostname", &|_| true)
                && !has("hostkeyalias", &|alias| alias.starts_with("holdfast-"))
        })
    }

    /// Adds an entry, or replaces the one with the same `Host` line.
    pub(super) fn set(&mut self, entry: &str) {
        let entry = [entry].into_iter().chain(OVERRIDES).collect::<Vec<_>>().join("\n  ");
        match self
            .entries
            .iter_mut()
            .find(|old| old.lines().next() == entry.lines().next())
        {
            Some(old) => *old = entry,
            None => self.entries.push(entry),
        }
    }

    fn to_bytes(&self) -> Vec<u8> {
        let block = format!("{BEGIN}\n{}\n\nHost *\n{END}\n", self.entries.join("\n\n"));
        let is_crlf = self.own.windows(2).any(|pair| pair == b"\r\n");
        [
            block.replace('\n', if is_crlf { "\r\n" } else { "\n" }).as_bytes(),
            &self.own,
        ]
        .concat()
    }

    /// Replaces the file, or the one that it links to, and keeps its permissions.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let follow = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
        let path = std::iter::successors(Some(path.to_owned()), follow)
            .take(LINKS_MAX)
            .last()
            .unwrap_or_default();
        let bytes = self.to_bytes();
        if read(&path)? == bytes {
            return Ok(());
        }
        let permissions = fs::metadata(&path).ok().map(|found| found.permissions());
        // Windows replaces no read-only file.
        if let Some(mut writable) = permissions.clone().filter(|old| cfg!(windows) && old.readonly()) {
            writable.set_readonly(!cfg!(windows));
            fs::set_permissions(&path, writable)?;
        }
        // A file that is mounted into a container can only be overwritten.
        replace_private(&path, &bytes).or_else(|error| match error.kind() {
            ErrorKind::ResourceBusy | ErrorKind::PermissionDenied => fs::write(&path, &bytes),
            _ => Err(error),
        })?;
        permissions.map_or(Ok(()), |permissions| fs::set_permissions(&path, permissions))
    }
}

/// Atomically replaces a file with one that only the user can read.
pub(super) fn replace_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(directory)?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Returns the settings that OpenSSH finds for a host in a configuration.
fn evaluate(config: &[u8], host: &str) -> Option<String> {
    let mut file = tempfile::NamedTempFile::new().ok()?;
    file.write_all(config).ok()?;
    let file = file.into_temp_path();
    let mut ssh = Command::new("ssh");
    let printed = ssh
        .arg("-GF")
        .arg(&file)
        .args(["--", host])
        .stdin(Stdio::null())
        .output()
        .ok()?;
    String::from_utf8(printed.stdout).ok()
}

/// Asks OpenSSH which setting of an entry would be overridden if it were appended to a file.
pub(super) fn overridden(path: &Path, host: &str, entry: &str) -> Option<String> {
    let existing = read(path).ok().filter(|bytes| !bytes.is_empty())?;
    let (alone, appended) = (
        evaluate(entry.as_bytes(), host)?,
        evaluate(&[&existing, &b"\n"[..], entry.as_bytes()].concat(), host)?,
    );
    let changed = appended.lines().filter(|line| alone.lines().all(|own| own != *line));
    changed
        .map(|line| words(line.as_bytes()).0)
        .find(|key| ESSENTIAL.contains(&key.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installed(before: &[u8], entry: &str) -> Vec<u8> {
        let mut config = UserConfig::parse(before);
        config.set(entry);
        config.to_bytes()
    }

    #[test]
    fn the_users_bytes_are_kept_and_an_entry_is_replaced() {
        for own in [&b""[..], b"User me", b"# \xd6\xd0\r\nHost *\r\n  User me\r\n"] {
            let once = installed(&installed(own, "Host a\n  Port 1"), "Host b\n  Port 2");
            assert!(once.ends_with(own));
            assert_eq!(
                installed(&installed(&once, "Host a\n  Port 3"), "Host a\n  Port 1"),
                once
            );
        }
    }

    #[test]
    fn a_section_above_the_block_does_not_capture_global_options() {
        let moved = [b"Host vm\n  Port 5\n", &installed(b"User me\n", "Host a")[..]].concat();
        assert!(
            installed(&moved, "Host a").ends_with(format!("{END}\nHost vm\n  Port 5\nHost *\nUser me\n").as_bytes())
        );
    }

    #[test]
    fn only_an_entry_for_another_machine_conflicts() {
        let own = "Host a b\n HostName=x\nHost c\n ForwardAgent yes\nHost d\n HostName y\n HostKeyAlias holdfast-1\n";
        let config = UserConfig::parse(own.as_bytes());
        assert_eq!(
            ["b", "c", "d", "e"].map(|name| config.names_another_host(name)),
            [true, false, false, false]
        );
    }
}
