//! The external programs that a node runs, and the oldest version of each that works.
//!
//! The daemon starts a program only through [`Tool`], which a tidy test enforces. `holdfast doctor` checks the whole table.

use std::io;
use std::path::PathBuf;
use std::process::Command;

/// The directory in which a container finds the node's `holdfast`.
pub const IN_CONTAINER: &str = "/holdfast/bin";

/// The oldest supported version of a tool.
#[derive(Debug, Clone, Copy)]
pub struct Minimum {
    /// The flag that prints the version.
    pub flag: &'static str,
    /// The text before the version, in the first line of that output.
    pub prefix: &'static str,
    /// Numbers separated by dots.
    pub version: &'static str,
    /// What Holdfast uses of that version.
    pub reason: &'static str,
}

/// A row of the table.
#[derive(Debug, Clone, Copy)]
pub struct Requirement {
    /// The program's name.
    pub name: &'static str,
    /// The Debian or Ubuntu package that has it.
    pub package: &'static str,
    /// What fails without it. `None` if only some hosts need it, and another check covers those.
    pub needed_for: Option<&'static str>,
    /// `None` if any version works.
    pub minimum: Option<Minimum>,
}

macro_rules! tools {
    ($($tool:ident: $name:literal, $package:literal, $needed_for:expr, $minimum:expr;)*) => {
        /// An external program.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Tool {
            $(#[doc = $name] $tool,)*
        }

        impl Tool {
            /// Every tool.
            pub const ALL: &[Self] = &[$(Self::$tool),*];

            /// Its row of the table.
            pub const fn requirement(self) -> Requirement {
                match self {
                    $(Self::$tool => Requirement {
                        name: $name,
                        package: $package,
                        needed_for: $needed_for,
                        minimum: $minimum,
                    },)*
                }
            }
        }
    };
}

const fn since(
    version: &'static str,
    flag: &'static str,
    prefix: &'static str,
    reason: &'static str,
) -> Option<Minimum> {
    Some(Minimum {
        flag,
        prefix,
        version,
        reason,
    })
}

const SYSTEMD: Option<Minimum> = since("240", "--version", "systemd ", "`MemoryMin`");
const COREUTILS: Option<Minimum> = since("8.22", "--version", "(GNU coreutils) ", "`du --inodes`");
const GANGS: Option<&str> = Some("sandboxes that span nodes");

tools! {
    Runc: "runc", "runc", Some("sandboxes and images"), since("1.1", "--version", "version ", "`exec --ignore-paused`");
    Slirp4netns: "slirp4netns", "slirp4netns", Some("sandboxes"),
        since("0.4", "--version", "version ", "`--enable-sandbox` and `--netns-type`");
    Skopeo: "skopeo", "skopeo", Some("images"),
        since("1.4", "--version", "version ", "the oldest tested conversion of zstd layers");
    Nft: "nft", "nftables", GANGS, since("1.0.2", "--version", "nftables v", "the oldest tested tables with `flags owner`");
    Ip: "ip", "iproute2", GANGS, since("4.5", "-V", "iproute2-", "`mcast_snooping`");
    // It comes with `ip`, and older releases all print the version 0.0.
    Bridge: "bridge", "iproute2", GANGS, None;
    NvidiaCtk: "nvidia-ctk", "nvidia-container-toolkit-base", None,
        since("1.14", "--version", "version ", "the oldest supported CDI specs");
    Systemctl: "systemctl", "systemd", None, SYSTEMD;
    SystemdRun: "systemd-run", "systemd", None, SYSTEMD;
    Journalctl: "journalctl", "systemd", None, SYSTEMD;
    Busctl: "busctl", "systemd", None, SYSTEMD;
    Cp: "cp", "coreutils", Some("images without idmapped mounts"), COREUTILS;
    Du: "du", "coreutils", Some("disk limits"), COREUTILS;
    Rm: "rm", "coreutils", Some("freeing scratch space"), COREUTILS;
    Find: "find", "findutils", Some("shared volumes"), None;
    Sh: "sh", "dash", Some("an operator's commands"), None;
    Ethtool: "ethtool", "ethtool", None, None;
    Modprobe: "modprobe", "kmod", None, None;
    NvidiaModprobe: "nvidia-modprobe", "nvidia-modprobe", None, None;
}

impl Tool {
    /// The program's name.
    pub const fn name(self) -> &'static str {
        self.requirement().name
    }

    /// Looks in `PATH`, and then in the system's directories. A missing tool is [`io::ErrorKind::Unsupported`].
    pub fn find(self) -> io::Result<PathBuf> {
        let (name, path) = (self.name(), std::env::var_os("PATH").unwrap_or_default());
        let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/usr/bin".into()]);
        let found = directories
            .map(|directory| directory.join(name))
            .find(|file| file.is_absolute() && file.is_file());
        found.ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, format!("{name} is not installed")))
    }

    /// A command that runs it. If the tool is missing, the command fails to start.
    pub fn command(self) -> Command {
        Command::new(self.find().unwrap_or_else(|_| self.name().into()))
    }
}

impl Minimum {
    /// Finds the version in a tool's output, without a distribution's suffix. `None` for another implementation, or a
    /// build without a number.
    pub fn parse<'a>(&self, output: &'a str) -> Option<&'a str> {
        let (_, rest) = output.lines().next()?.split_once(self.prefix)?;
        let version = rest
            .split(|letter: char| !letter.is_ascii_digit() && letter != '.')
            .next()?;
        Some(version.trim_end_matches('.')).filter(|version| !version.is_empty())
    }

    /// Whether a version from [`Self::parse`] is new enough.
    pub fn is_met_by(&self, version: &str) -> bool {
        let numbers = |version: &str| Vec::from_iter(version.split('.').map(|number| number.parse::<u64>().ok()));
        numbers(version) >= numbers(self.version)
    }
}
