//! Edits the `/etc` of a container's mounted image.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use holdfast_base::tree::{Dir, Entry, Kind};

use crate::supervisor::setup::ROOT_MOUNT;

/// More than any `/etc/passwd` of an image.
const PASSWD_BYTES_MAX: u64 = 4 << 20;
const UID_FIELD: usize = 2;
const HOME_FIELD: usize = 5;
const SSH_CONFIG_FILE: &str = "etc/ssh/ssh_config.d/holdfast.conf";
/// An `IdentityFile` line replaces the default keys, so they are repeated.
const SSH_CONFIG: &str = r#"Match localuser root exec "test -d /root/.ssh"
Include /root/.ssh/config
UserKnownHostsFile ~/.ssh/known_hosts /root/.ssh/known_hosts
IdentityFile ~/.ssh/id_rsa
IdentityFile ~/.ssh/id_ecdsa
IdentityFile ~/.ssh/id_ed25519
IdentityFile /root/.ssh/id_rsa
IdentityFile /root/.ssh/id_ecdsa
IdentityFile /root/.ssh/id_ed25519
"#;

/// Adds the symlink to the mount table that `mount` and older libraries read, as Docker does.
pub(super) fn link_mtab(owner: Option<u32>) -> io::Result<()> {
    let (root, path) = (Dir::open(ROOT_MOUNT.as_ref(), owner)?, PathBuf::from("etc/mtab"));
    if root.has(&path) || root.descend("etc".as_ref()).is_err() {
        return Ok(());
    }
    let (mode, modified_s, kind) = (0o777, 0, Kind::Link("/proc/mounts".into()));
    root.write(
        &Entry {
            path,
            mode,
            modified_s,
            kind,
        },
        &mut io::empty(),
    )
}

/// Makes `/etc/passwd` agree with `HOME`, because OpenSSH, `sudo -i` and Java read only the former. A bind mount would
/// break `useradd`, which renames over it. Returns whether the file changed.
pub(super) fn set_home(uid: u32, home: &str) -> io::Result<bool> {
    let Ok(file) = Dir::open(ROOT_MOUNT.as_ref(), None)?.read_through_links("etc/passwd".as_ref()) else {
        return Ok(false);
    };
    let mut passwd = Vec::new();
    let is_whole = (&file).take(PASSWD_BYTES_MAX).read_to_end(&mut passwd)? < PASSWD_BYTES_MAX as usize;
    let edited = with_home(&passwd, uid, home);
    let changes = is_whole && edited != passwd;
    if changes {
        let reopened = format!("/proc/self/fd/{}", file.as_raw_fd());
        let file = File::options().write(true).open(reopened)?;
        file.write_all_at(&edited, 0)?;
        file.set_len(edited.len() as u64)?;
    }
    Ok(changes)
}

/// Makes OpenSSH read `/root/.ssh` as well as `~/.ssh`: scripts written for Docker, or for release 0.3, put keys there.
pub(super) fn keep_roots_ssh_directory(owner: Option<u32>) -> io::Result<()> {
    let root = Dir::open(ROOT_MOUNT.as_ref(), owner)?;
    root.overwrite(SSH_CONFIG_FILE.as_ref())?
        .write_all(SSH_CONFIG.as_bytes())
}

fn with_home(passwd: &[u8], uid: u32, home: &str) -> Vec<u8> {
    // As `getpwuid` does, take the first entry.
    let mut uid = Some(uid.to_string());
    let lines = passwd.split(|byte| *byte == b'\n').map(|line| {
        let mut fields: Vec<_> = line.split(|byte| *byte == b':').collect();
        if fields.len() > HOME_FIELD && uid.take_if(|uid| fields[UID_FIELD] == uid.as_bytes()).is_some() {
            fields[HOME_FIELD] = home.as_bytes();
        }
        fields.join(&b':')
    });
    lines.collect::<Vec<_>>().join(&b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_home_changes() {
        let passwd = b"root:x:0:0:R\xe9:/root:/bin/bash\nbroken\ntoor:x:0:0::/root:/bin/sh\n";
        let edited = b"root:x:0:0:R\xe9:/workspace:/bin/bash\nbroken\ntoor:x:0:0::/root:/bin/sh\n";
        assert_eq!(with_home(passwd, 0, "/workspace"), edited);
        assert_eq!(with_home(passwd, 7, "/workspace"), passwd);
    }
}
