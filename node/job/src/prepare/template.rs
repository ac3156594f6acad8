//! Starts a lease's templates on rank 0: sidecar servers, such as JupyterLab, that run beside its command.
//!
//! They need no password, because users reach them through the gateway, which authenticates each request. On the host's
//! network, every user of the node could reach a TCP port, and two leases would conflict. So there they listen on Unix
//! sockets in the run's directory (`request.folder`).

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use holdfast_executor::enter::{SOCKETS_DIR, socket_marker};
use holdfast_proto::id::Name;
use holdfast_proto::link::Template;

use super::RunRequirements;
use crate::context::PUBLIC_DIR;
use crate::oci::{Bind, Plan};
use crate::preparation::Preparation;
use crate::tree::Dir;

const SHELL: &str = "/bin/sh";
const LAUNCH: &str = include_str!("template/launch.sh");
const SUPERVISE: &str = include_str!("template/supervise.sh");

impl RunRequirements {
    fn templates(&self) -> impl Iterator<Item = (&Name, &Template)> {
        let ports = self
            .fields
            .ports
            .iter()
            .flatten()
            .filter(|_| self.request.work.allocation.rank == 0);
        ports.filter_map(|port| port.name.as_ref().zip(port.template.as_ref()))
    }

    /// Returns the arguments to prepend to the command, and mounts the socket directory in a container.
    pub(super) fn template_launcher_argv(
        &self,
        preparation: &Preparation<'_>,
        plan: Option<&mut Plan>,
    ) -> io::Result<Vec<String>> {
        let mut argv = Vec::new();
        if self.templates().next().is_none() {
            return Ok(argv);
        }
        let image = plan.as_ref().and_then(|plan| plan.image.as_ref());
        let has_shell = image.is_none_or(|root| {
            Dir::open(root, None)
                .and_then(|root| root.read_through_links(SHELL.as_ref()))
                .is_ok()
        });
        let is_private = plan.as_ref().is_some_and(|plan| plan.network.is_private());
        let directory = self.create_sockets_dir(plan, is_private)?;
        let sockets = if is_private { Path::new("") } else { &directory };
        for (name, template) in self.templates() {
            if !has_shell || !(is_private || template.socket) {
                let needed = if has_shell { "a private network" } else { SHELL };
                preparation.warn(format!("template {name} is not started, because it needs {needed}"));
                continue;
            }
            let (port, sockets) = (template.port.to_string(), sockets.to_string_lossy());
            let failed = directory
                .join(format!("{}.failed", template.port))
                .display()
                .to_string();
            let own = [
                name.as_str(),
                &port,
                &sockets,
                &template.setup,
                &template.command,
                &failed,
            ];
            argv.extend(
                [SHELL, "-c", LAUNCH, "holdfast", SUPERVISE]
                    .into_iter()
                    .chain(own)
                    .map(str::to_owned),
            );
        }
        Ok(argv)
    }

    /// Creates the directory for sockets and failure markers, and returns its path as the workload sees it.
    fn create_sockets_dir(&self, plan: Option<&mut Plan>, is_private: bool) -> io::Result<PathBuf> {
        let (run, path) = (&self.request.folder, self.request.folder.join(SOCKETS_DIR));
        Dir::open(run, plan.as_deref().and_then(Plan::owner))?.create(SOCKETS_DIR.as_ref())?;
        fs::set_permissions(&path, PermissionsExt::from_mode(0o700))?;
        for (_, template) in self.templates().filter(|_| !is_private) {
            fs::write(socket_marker(run, template.port), "")?;
        }
        let Some(plan) = plan else { return Ok(path) };
        fs::create_dir_all(run.join(PUBLIC_DIR).join(SOCKETS_DIR))?;
        let inside = Path::new("/holdfast").join(SOCKETS_DIR);
        plan.binds.push(Bind::new(path, &inside, true));
        Ok(inside)
    }
}
