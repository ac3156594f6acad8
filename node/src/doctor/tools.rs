//! The presence and version of each external program that a node runs.

use std::io;

use holdfast_base::env::Clock;
use holdfast_base::tool::Tool;
use holdfast_job::diagnosis;

use super::{Check, Status};

const NAME: &str = "tools";

/// One line for the tools that pass, and one for each that does not. A runc that does not run has a check of its own.
pub(super) fn checks(has_runc: bool, clock: &dyn Clock, timeout_ms: u64) -> Vec<Check> {
    let tools = Tool::ALL.iter().copied().filter(|tool| has_runc || *tool != Tool::Runc);
    let checks = tools
        .filter(|tool| tool.requirement().needed_for.is_some() || tool.find().is_ok())
        .map(|tool| check(tool, diagnosis::version(tool, clock, timeout_ms)));
    let (passed, others): (Vec<_>, Vec<_>) = checks.partition(|check| check.status == Status::Ok);
    let versions = Vec::from_iter(passed.into_iter().map(|check| check.detail));
    let summary = (!versions.is_empty()).then(|| Check::ok(NAME, versions.join(", ")));
    summary.into_iter().chain(others).collect()
}

/// Not `apt-get install`, which would replace a package that provides the same program. Docker's provides runc.
pub(super) fn install(tool: Tool) -> String {
    format!("run `apt-get satisfy {}`", tool.requirement().package)
}

/// Judges what a tool printed as its version. An old one is only a warning: it may do all that this node asks of it.
fn check(tool: Tool, output: io::Result<String>) -> Check {
    let (name, required) = (tool.name(), tool.requirement());
    let (output, minimum) = match (output, required.minimum) {
        (Ok(output), Some(minimum)) => (output, minimum),
        (Ok(_), None) => return Check::ok(NAME, name),
        (Err(error), _) => {
            let fix = match required.needed_for {
                Some(purpose) if error.kind() == io::ErrorKind::Unsupported => {
                    format!("for {purpose}, {}", install(tool))
                }
                _ => format!("reinstall {}", required.package),
            };
            return Check::warning(NAME, error.to_string(), fix);
        }
    };
    match minimum.parse(&output) {
        Some(version) if minimum.is_met_by(version) => Check::ok(NAME, format!("{name} {version}")),
        Some(version) => Check::warning(
            NAME,
            format!(
                "{name} {version} is older than {} ({})",
                minimum.version, minimum.reason
            ),
            format!("upgrade the package that has {name}"),
        ),
        None => Check::skipped(
            NAME,
            format!("cannot compare {name} with {}: it prints {output:?}", minimum.version),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::assert_check;
    use super::*;

    #[test]
    fn the_tools_of_supported_distributions_pass() {
        for (tool, output, version) in [
            // Ubuntu 22.04
            (Tool::Runc, "runc version 1.1.12-0ubuntu2~22.04.1", "1.1.12"),
            (Tool::Slirp4netns, "slirp4netns version 1.0.1", "1.0.1"),
            (Tool::Skopeo, "skopeo version 1.4.1", "1.4.1"),
            (Tool::Nft, "nftables v1.0.2 (Lester Gooch)", "1.0.2"),
            (Tool::Ip, "ip utility, iproute2-5.15.0, libbpf 0.5.0", "5.15.0"),
            (Tool::Systemctl, "systemd 249 (249.11-0ubuntu3.12)", "249"),
            (Tool::Du, "du (GNU coreutils) 8.32", "8.32"),
            // Ubuntu 24.04
            (Tool::Runc, "runc version 1.1.12-0ubuntu3.1\nspec: 1.0.2-dev", "1.1.12"),
            (Tool::Skopeo, "skopeo version 1.13.3", "1.13.3"),
            (Tool::Nft, "nftables v1.0.9 (Old Doc Yak #3)", "1.0.9"),
            (Tool::SystemdRun, "systemd 255 (255.4-1ubuntu8.15)", "255"),
            // Debian 12
            (
                Tool::Runc,
                "runc version 1.1.5+ds1\ncommit: 1.1.5+ds1-1+deb12u1",
                "1.1.5",
            ),
            (Tool::Slirp4netns, "slirp4netns version 1.2.0", "1.2.0"),
            (Tool::Skopeo, "skopeo version 1.9.3", "1.9.3"),
            (Tool::Nft, "nftables v1.0.6 (Lester Gooch #5)", "1.0.6"),
            (Tool::Ip, "ip utility, iproute2-6.1.0, libbpf 1.1.2", "6.1.0"),
            (Tool::Busctl, "systemd 252 (252.38-1~deb12u1)\n+PAM +AUDIT", "252"),
            (Tool::Cp, "cp (GNU coreutils) 9.1", "9.1"),
            // Docker's containerd.io, and NVIDIA's repository
            (Tool::Runc, "runc version 1.2.5\ncommit: v1.2.5-0-g59923ef", "1.2.5"),
            (Tool::NvidiaCtk, "NVIDIA Container Toolkit CLI version 1.17.3", "1.17.3"),
        ] {
            let found = check(tool, Ok(output.to_owned()));
            assert_eq!(
                (found.status, found.detail),
                (Status::Ok, format!("{} {version}", tool.name()))
            );
        }
    }

    #[test]
    fn an_old_tool_is_a_warning_and_an_unknown_one_is_not() {
        for (tool, output, status, detail) in [
            (
                Tool::Runc,
                "runc version 1.0.0~rc93+ds1",
                Status::Warning,
                "1.0.0 is older than 1.1",
            ),
            (
                Tool::Nft,
                "nftables v0.9.8 (E.D.S.)",
                Status::Warning,
                "0.9.8 is older than 1.0.2",
            ),
            (Tool::Skopeo, "skopeo version 1.2.2", Status::Warning, "older than 1.4"),
            (Tool::Systemctl, "systemd 237", Status::Warning, "older than 240"),
            (Tool::Ip, "ip utility, iproute2-ss200127", Status::Skipped, "ss200127"),
            (Tool::Rm, "rm (uutils coreutils) 0.2.2", Status::Skipped, "uutils"),
        ] {
            assert_check(&check(tool, Ok(output.to_owned())), status, detail);
        }
    }

    #[test]
    fn the_manual_has_every_tool() {
        let manual = include_str!("../../../docs/hosts.md");
        for required in Tool::ALL.iter().map(|tool| tool.requirement()) {
            let (version, reason) = required
                .minimum
                .map_or(("any", ""), |minimum| (minimum.version, minimum.reason));
            let cells = format!("| {} | {version} | {reason}", required.package);
            let name = format!("`{}`", required.name);
            assert!(
                manual.lines().any(|line| line.contains(&name) && line.contains(&cells)),
                "docs/hosts.md lacks the row `| {name} {cells} |`"
            );
        }
    }
}
