//! The files of a container's `/etc` that depend on the run: its names, its resolver and, without an image, its user.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use holdfast_executor::supervisor::setup::{HOST_LOOPBACK, NAMESERVER};

use super::Plan;
use crate::network::{self, Network};

impl Plan {
    fn hostname_of(&self, rank: u32) -> String {
        match self.network.gang() {
            _ if let Some((name, _)) = self.node_names.get(rank as usize) => name.clone(),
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
        if let (Some(address), Ok(name)) = (self.gang_address, nix::unistd::gethostname()) {
            files[0].1 = with_address(&files[0].1, &name.to_string_lossy(), address);
        }
        let named = self
            .node_names
            .iter()
            .filter_map(|(name, address)| Some(format!("{} {name}\n", (*address)?)));
        files[0].1.insert_str(0, &String::from_iter(named));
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
                None => format!("127.0.0.1 {}\n", self.hostname_of(0)),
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

/// Moves a host's name from the loopback lines of a hosts file to `address`. Debian and Ubuntu map it to 127.0.1.1,
/// which a rank would advertise to the others.
fn with_address(hosts: &str, name: &str, address: IpAddr) -> String {
    let rewrite = |line: &str| {
        let words = Vec::from_iter(line.split_whitespace().take_while(|word| !word.starts_with('#')));
        match words.split_first() {
            Some((ip, names)) if names.contains(&name) && ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) => {
                let (local, own): (Vec<&str>, Vec<&str>) =
                    names.iter().copied().partition(|name| name.contains("localhost"));
                let lines = [(address.to_string(), own), ((*ip).to_owned(), local)].into_iter();
                let lines = lines.filter(|(_, names)| !names.is_empty());
                String::from_iter(lines.map(|(ip, names)| format!("{ip} {}\n", names.join(" "))))
            }
            _ => format!("{line}\n"),
        }
    };
    hosts.lines().map(rewrite).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gang_on_the_hosts_network_resolves_its_name_to_a_reachable_address() {
        for (hosts, expected) in [
            (
                "127.0.0.1 localhost\n127.0.1.1\tgpu1.lab gpu1 # own",
                "127.0.0.1 localhost\n10.0.0.1 gpu1.lab gpu1\n",
            ),
            ("127.0.0.1 localhost gpu1", "10.0.0.1 gpu1\n127.0.0.1 localhost\n"),
            (
                "10.9.9.9 gpu1\n127.0.1.1 gpu10\n\n# gpu1\n",
                "10.9.9.9 gpu1\n127.0.1.1 gpu10\n\n# gpu1\n",
            ),
        ] {
            assert_eq!(with_address(hosts, "gpu1", [10, 0, 0, 1].into()), expected);
        }
    }
}
