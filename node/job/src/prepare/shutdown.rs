//! Gives a workspace its `shutdown` command. In a job that runs a copy of a workspace, the command only prints an error.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use holdfast_executor::supervisor::setup::{Setup, WORKSPACE_VARIABLE};
use holdfast_executor::supervisor::shutdown::{BIN, COMMANDS, PIPE, TREE};
use nix::sys::stat::Mode;

use super::RunRequirements;
use crate::context::PUBLIC_DIR;
use crate::oci::DEFAULT_PATH;

const SCRIPT: &str = include_str!("shutdown.sh");

impl RunRequirements {
    /// Call it once the setup has its container, its home and `PATH`.
    pub(super) fn add_shutdown(&self, setup: &mut Setup) -> io::Result<()> {
        let (Some(root), run) = (self.root_mount(), &self.request.folder) else {
            return Ok(());
        };
        let as_seen = |path: &Path| match path.strip_prefix(PUBLIC_DIR) {
            Ok(public) if self.is_containerized => Path::new("/holdfast").join(public),
            _ => run.join(path),
        };
        let (bin, pipe) = (Path::new(TREE).join(BIN), as_seen(PIPE.as_ref()));
        let quoted = format!("'{}'", pipe.to_string_lossy().replace('\'', r"'\''"));
        fs::create_dir_all(run.join(&bin))?;
        let scripts = COMMANDS.map(|name| bin.join(name));
        for script in &scripts {
            fs::write(run.join(script), SCRIPT.replace("@PIPE@", &quoted))?;
        }
        let directories = bin.ancestors().filter(|path| path.starts_with(TREE));
        for path in directories.chain(scripts.iter().map(PathBuf::as_path)) {
            let owner = self.id_map.map(|ids| ids.root);
            chown(run.join(path), owner, owner)?;
            fs::set_permissions(run.join(path), Permissions::from_mode(0o755))?;
        }
        if root.writable {
            if !run.join(PIPE).exists() {
                nix::unistd::mkfifo(&run.join(PIPE), Mode::empty())?;
            }
            // Any user of the workspace may stop it. The run's directory keeps the host's other users out.
            fs::set_permissions(run.join(PIPE), Permissions::from_mode(0o622))?;
        }
        if self.is_containerized {
            // `PATH` may lack /usr/local/bin, and always ends with this directory.
            for (name, script) in COMMANDS.iter().zip(&scripts) {
                let link = run.join(PUBLIC_DIR).join("bin").join(name);
                if !link.is_symlink() {
                    symlink(as_seen(script), link)?;
                }
            }
        } else if !setup.overrides.contains_key(WORKSPACE_VARIABLE) {
            // This daemon may be unable to mount the script over the host's own `shutdown`.
            let path = setup.overrides.get("PATH").or(self.variable("PATH"));
            let path = format!(
                "{}:{}",
                as_seen(&bin).display(),
                path.map_or(DEFAULT_PATH, String::as_str)
            );
            setup.overrides.insert("PATH".to_owned(), path);
        }
        Ok(())
    }
}
