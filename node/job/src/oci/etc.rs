//! The files of a container's `/etc` that depend on the run: its names, its resolver and, without an image, its user.

use std::fs;
use std::path::Path;

use holdfast_executor::supervisor::setup::{HOST_LOOPBACK, NAMESERVER};

use super::Plan;
use crate::network::{self, Network};

impl Plan {
    fn hostname_of(&self, rank: u32) -> String {
        match self.network.gang() {
            Some(_) => format!("{}-{rank}", self.name),
            None => self.name.clone(),
        }
    }

    /// Its host name, unless it has the host's.
    pub(crate) fn hostname(&self) -> Option<String> {
        let rank = self.network.gang().map_or(0, |(_, rank)| rank);
        self.network.is_private().then(|| self.hostname_of(rank))
    }

    /// Returns the files' names and contents.
    pub(super) fn etc(&self) -> Vec<(&'static str, String)> {
        let on_host = |name: &str| fs::read_to_string(Path::new("/etc").join(name)).unwrap_or_default();
        let mut files = vec![("hosts", on_host("hosts")), ("resolv.conf", on_host("resolv.conf"))];
        if self.network.is_private() {
            let resolver = on_host("resolv.conf");
            let kept: Vec<_> = resolver
                .lines()
                .filter(|line| line.starts_with("search") || line.starts_with("options"))
                .collect();
            // Frameworks advertise the address that their own host name resolves to.
            let line = |rank| format!("{} {}\n", network::address_of(rank), self.hostname_of(rank));
            let own = match self.network.gang() {
                Some((ranks, _)) => (0..ranks).map(line).collect(),
                None => format!("127.0.0.1 {}\n", self.name),
            };
            let mut hosts = on_host("hosts");
            if matches!(self.network, Network::Trusted { .. }) {
                // Debian and Ubuntu map the host's own name to 127.0.1.1.
                let lines = hosts.lines().map(|line| match line.split_once(char::is_whitespace) {
                    Some(("127.0.1.1", names)) => format!("{HOST_LOOPBACK} {names}\n"),
                    _ => format!("{line}\n"),
                });
                hosts = lines
                    .chain([format!("{HOST_LOOPBACK} host.docker.internal\n")])
                    .collect();
            }
            files = vec![
                ("hosts", format!("127.0.0.1 localhost\n::1 localhost\n{own}{hosts}")),
                ("resolv.conf", format!("nameserver {NAMESERVER}\n{}\n", kept.join("\n"))),
            ];
        }
        files.push((
            "hostname",
            self.hostname().map_or_else(|| on_host("hostname"), |name| name + "\n"),
        ));
        // PyTorch and ssh fail for a uid without a name, and ssh takes the home from here. The new entry comes first,
        // in case the host uses the same name.
        if let (None, Some(home)) = (&self.image, &self.home) {
            let shell = ["/bin/bash"].into_iter().find(|shell| Path::new(shell).exists());
            let (name, uid) = (
                self.user.account.as_ref().map_or("root", |(name, _)| name),
                self.user.uid,
            );
            let own = format!("{name}:*:{uid}:{uid}::{home}:{}", shell.unwrap_or("/bin/sh"));
            files.push(("passwd", format!("{own}\n{}", on_host("passwd"))));
            files.push(("group", format!("{name}:*:{uid}:\n{}", on_host("group"))));
        }
        // The host's /etc is read-only, so it cannot gain a mount point.
        files.retain(|(name, _)| self.image.is_some() || Path::new("/etc").join(name).symlink_metadata().is_ok());
        files
    }
}
