//! Names owners, and formats directory entries as `ls -l` does.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;

use russh_sftp::protocol::File;

/// The names of user or group IDs.
pub(super) struct Names(BTreeMap<u32, String>);

impl Names {
    /// Reads `/etc/passwd` or `/etc/group`. The host's C library must not load an image's NSS modules.
    pub(super) fn read(path: &str) -> Self {
        let text = String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        // Reversed, so that an ID's first name wins.
        let entries = text.lines().rev().filter_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next()?;
            Some((fields.nth(1)?.parse().ok()?, name.to_owned()))
        });
        Self(entries.collect())
    }

    pub(super) fn get(&self, id: u32) -> Option<&str> {
        self.0.get(&id).map(String::as_str)
    }

    fn or_number(&self, id: u32) -> String {
        self.get(id).map_or_else(|| id.to_string(), str::to_owned)
    }
}

fn mode_text(mode: u32) -> String {
    let mut text = vec![b"?pc?d?b?-?l?s???"[mode as usize >> 12 & 15]];
    for (shift, special, marks) in [(6, 0o4000, b"Ss"), (3, 0o2000, b"Ss"), (0, 0o1000, b"Tt")] {
        let has = |bit: u32| usize::from(mode >> shift & bit != 0);
        text.extend([
            b"-r"[has(4)],
            b"-w"[has(2)],
            (if mode & special == 0 { b"-x" } else { marks })[has(1)],
        ]);
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns an entry whose long name has the type, link count and owners, which graphical clients parse.
pub(super) fn entry(name: &[u8], metadata: &Metadata, users: &Names, groups: &Names) -> File {
    let mut file = File::new(name, super::attributes(metadata));
    let (user, group) = (users.or_number(metadata.uid()), groups.or_number(metadata.gid()));
    // The library's text has five columns before the date and the name.
    let rest = file.longname.splitn(6, ' ').last().unwrap_or_default();
    let (mode, links, size) = (mode_text(metadata.mode()), metadata.nlink(), metadata.len());
    file.longname = format!("{mode}  {links:>3} {user:<8} {group:<8} {size:>8} {rest}");
    file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_read_as_in_ls() {
        let modes = [0o100_644, 0o104_755, 0o41_777, 0o120_777, 0o12_600, 0o140_600];
        let texts = [
            "-rw-r--r--",
            "-rwsr-xr-x",
            "drwxrwxrwt",
            "lrwxrwxrwx",
            "prw---S---",
            "srw-------",
        ];
        assert_eq!(modes.map(mode_text), texts);
    }
}
