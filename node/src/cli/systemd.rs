//! `--service`: initializes a node and installs it as a systemd unit.
//!
//! The node first runs as the service. Running it here and restarting it there could cost a small cluster its quorum.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_base::identity::data_dir::write_durably;
use holdfast_base::tool::Tool;
use holdfast_client::Client;
use holdfast_client::credentials::Credentials;
use holdfast_client::wire::token::{TokenMade, TokenOrder};
use holdfast_proto::node::NodeRole;
use reqwest::Method;

use super::daemon::{Daemon, DaemonError, Origin};
use super::error::{CliError, code};
use super::init::{NodeFlags, print_summary, save_credentials};
use super::join::{already_running, is_running};
use super::terminal::Console;

const SERVICE: &str = "holdfast.service";
/// Installed when no package has provided it.
const UNIT: &str = include_str!("../../../deploy/holdfast.service");
const UNIT_DIRECTORY: &str = "/etc/systemd/system";
/// Written by the daemon, because a restart with a new configuration moves the log.
const RAFT_DROP_IN: &str = "/etc/systemd/system/holdfast.service.d/20-raft.conf";
/// The service's configuration, if it exists and `--config` names no other.
const CONFIG: &str = "/etc/holdfast/holdfast.toml";
/// Longer than a new node waits to be registered.
const READY_TIMEOUT_MS: u64 = 150_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Prepares the node, starts the service and waits until it is ready. `origin` decides from the data directory how
/// the node gets its cluster.
pub(super) fn install<'a>(
    mut flags: NodeFlags,
    origin: impl FnOnce(&Path) -> Origin<'a>,
    daemon: &dyn Daemon,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CliError::Usage("--service needs root; run it with sudo".to_owned()));
    }
    if !Path::new("/run/systemd/system").is_dir() {
        let message = "--service needs systemd, which is not running here; without it the node runs in the foreground";
        return Err(CliError::Usage(message.to_owned()));
    }
    let file = flags
        .config
        .take()
        .or_else(|| Some(PathBuf::from(CONFIG)).filter(|path| path.exists()));
    flags.config.clone_from(&file);
    let script = flags.simulate_script.clone();
    let config = flags.config(console.env, true)?;
    let origin = origin(&config.data);
    if systemctl(&["is-active", SERVICE]).is_ok() {
        if !matches!(origin, Origin::Existing) || !is_running(&config.data) {
            let reason = format!("{SERVICE} already runs a node on this machine; see `systemctl status holdfast`");
            return Err(failure(code::REJECTED, reason));
        }
        systemctl(&["enable", SERVICE])?;
        return already_running(&config.data, console);
    }
    let paths = [("--config", file), ("--simulate-script", script)];
    let drop_in = drop_in(&config.data, &paths, &console.credentials_path()?)?;
    let mut serving = daemon.prepare(config, origin)?;
    let credentials = save_credentials(&serving, console)?;
    start(&drop_in)?;
    let client = client(credentials, &serving.address, console)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let waiting = wait_ready(&client, origin, serving.operator.is_some());
    serving.join_line = runtime.map_err(CliError::Io)?.block_on(waiting)?;
    print_summary(&serving, console)?;
    console.note(&format!(
        "{SERVICE} runs the node and starts at boot; `journalctl -u holdfast` shows its log"
    ));
    Ok(())
}

/// Returns the drop-in that points the unit at this program and this node.
fn drop_in(data: &Path, paths: &[(&str, Option<PathBuf>)], credentials: &Path) -> Result<String, CliError> {
    let program = quoted("", &std::env::current_exe().map_err(CliError::Io)?)?;
    let data = quoted("", data)?;
    let mut command = format!("{program} serve --data {data}");
    for (flag, path) in paths {
        if let Some(path) = path {
            command += &format!(" {flag} {}", quoted("", path)?);
        }
    }
    // After a recovery the service issues a new operator token, and saves it here.
    let environment = quoted("HOLDFAST_CONFIG=", credentials.parent().unwrap_or(credentials))?;
    // The `:` prefix turns off the expansion of `$`.
    Ok(format!(
        "# Written by `holdfast --service`. Put your own settings in `systemctl edit holdfast`.\n\
         [Unit]\nRequiresMountsFor={data}\n\n\
         [Service]\nEnvironment={environment}\nExecStart=\nExecStart=\":{}\n",
        &command[1..]
    ))
}

fn is_service() -> bool {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    // On cgroup v1 workloads are in the unit too, but have none of its variables.
    is_in_unit(&cgroups) && std::env::var_os("INVOCATION_ID").is_some()
}

fn is_in_unit(cgroups: &str) -> bool {
    cgroups
        .lines()
        .any(|line| Path::new(line).ends_with(SERVICE) && !line.contains("/user@"))
}

/// If this process is the service, keeps systemd from restarting it. Call it just before exiting.
///
/// Unlike a condition in the unit, a stop job also works for units that an earlier release installed.
pub(crate) fn prevent_restart() {
    if !is_service() {
        return;
    }
    // SAFETY: it installs no handler. The stop job's signal must not replace the exit code.
    unsafe { nix::libc::signal(nix::libc::SIGTERM, nix::libc::SIG_IGN) };
    if let Err(error) = systemctl(&["stop", "--no-block", SERVICE]) {
        tracing::warn!(error = %error.message(), "cannot stop the unit; run `systemctl disable --now holdfast`");
    }
}

/// If this process is the service, makes its unit require the Raft log's current mount, replacing any earlier one.
pub(crate) fn require_raft_mount(log: Option<&Path>) {
    if is_service()
        && let Err(error) = write_raft_drop_in(log)
    {
        tracing::warn!(error = %error.message(), "cannot update the unit; set RequiresMountsFor= to the Raft log's directory");
    }
}

fn write_raft_drop_in(log: Option<&Path>) -> Result<(), CliError> {
    let file = Path::new(RAFT_DROP_IN);
    let log = log.map(|log| quoted("", log)).transpose()?;
    let text = log.map(|log| format!("# Written by the Holdfast daemon.\n[Unit]\nRequiresMountsFor={log}\n"));
    if text == std::fs::read_to_string(file).ok() {
        return Ok(());
    }
    let written = match text {
        Some(text) => {
            std::fs::create_dir_all(file.with_file_name("")).and_then(|()| write_durably(file, text.as_bytes(), 0o644))
        }
        None => std::fs::remove_file(file),
    };
    written.map_err(CliError::at(file))?;
    systemctl(&["daemon-reload"]).map(drop)
}

/// Quotes an absolute path as one word of a unit file.
fn quoted(prefix: &str, path: &Path) -> Result<String, CliError> {
    let path = std::path::absolute(path).map_err(CliError::at(path))?;
    // systemd's settings disagree on how these are escaped.
    let plain = |text: &&str| !text.contains(|c: char| c.is_control() || matches!(c, '"' | '\\'));
    match path.to_str().filter(plain) {
        Some(text) => Ok(format!("\"{prefix}{}\"", text.replace('%', "%%"))),
        None => Err(CliError::Usage(format!("a systemd unit cannot name the path {path:?}"))),
    }
}

fn start(drop_in: &str) -> Result<(), CliError> {
    let unit = Path::new(UNIT_DIRECTORY).join(SERVICE);
    systemctl(&["daemon-reload"])?;
    if systemctl(&["cat", SERVICE]).is_err() {
        std::fs::write(&unit, UNIT).map_err(CliError::at(&unit))?;
    }
    let directory = unit.with_extension("service.d");
    std::fs::create_dir_all(&directory)
        .and_then(|()| std::fs::write(directory.join("10-node.conf"), drop_in))
        .map_err(CliError::at(&directory))?;
    // It may name the lost disk of an earlier node.
    write_raft_drop_in(None)?;
    // Clears the restart limit of an earlier attempt; it fails when the unit has never run.
    drop(systemctl(&["reset-failed", SERVICE]));
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", SERVICE]).map(drop)
}

fn client(credentials: Credentials, address: &str, console: &Console<'_>) -> Result<Client, CliError> {
    let (clock, entropy) = (console.clock.clone(), console.entropy.clone());
    let (tls, bearer) = (credentials.tls()?, credentials.bearer.as_ref());
    let client = Client::new(vec![address.to_owned()], tls, bearer, clock, entropy)?;
    Ok(client.without_discovery().with_timeout(POLL_INTERVAL))
}

/// Waits for the service. Returns the join command of a new cluster.
async fn wait_ready(client: &Client, origin: Origin<'_>, is_new_cluster: bool) -> Result<Option<String>, CliError> {
    let started_ms = OsClock.boot_ms();
    let (role, life_ms) = (NodeRole::Replica, None);
    let request = TokenOrder::Join { role, life_ms };
    loop {
        let ready = match origin {
            _ if is_new_cluster => {
                let created = client.command::<TokenMade>(Method::POST, "/v1/tokens", &request).await;
                created.map(|created| created.body.join_line)
            }
            // Its cluster may still be down.
            Origin::Existing => client.text("/healthz").await.map(|_| None),
            _ => client.text("/readyz").await.map(|_| None),
        };
        let Err(error) = ready else { return Ok(ready?) };
        let restarted = systemctl(&["show", "--value", "--property=NRestarts", SERVICE])?.trim() != "0";
        if restarted || OsClock.boot_ms() - started_ms > READY_TIMEOUT_MS {
            let log = Tool::Journalctl
                .command()
                .args(["-u", SERVICE, "-t", "holdfast", "-n1", "-o", "cat"])
                .output();
            let log = log.map(|log| String::from_utf8_lossy(&log.stdout).trim().to_owned());
            let why = log
                .ok()
                .filter(|log| restarted && !log.is_empty())
                .unwrap_or_else(|| error.to_string());
            let reason = format!("{SERVICE} is installed but does not serve: {why}; see `journalctl -u holdfast`");
            return Err(failure(code::FAILED, reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn systemctl(arguments: &[&str]) -> Result<String, CliError> {
    let output = Tool::Systemctl.command().args(arguments).output();
    let output = output.map_err(CliError::at(Path::new("systemctl")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let (command, why) = (arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    Err(failure(
        code::FAILED,
        format!("`systemctl {command}` failed: {}", why.trim()),
    ))
}

fn failure(exit_code: u8, reason: String) -> CliError {
    DaemonError { reason, exit_code }.into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn paths_are_escaped_in_the_unit() {
        let paths = [("--config", Some("/etc/$a b.toml".into())), ("--simulate-script", None)];
        let text = drop_in(
            Path::new("/srv/100% 数据"),
            &paths,
            Path::new("/root/c/credentials.toml"),
        )
        .unwrap();
        assert!(text.contains("\nExecStart=\":/"), "{text}");
        assert!(
            text.ends_with("\" serve --data \"/srv/100%% 数据\" --config \"/etc/$a b.toml\"\n"),
            "{text}"
        );
        assert!(text.contains("Environment=\"HOLDFAST_CONFIG=/root/c\"\n"), "{text}");
        for path in ["/a\nExecStartPre=/bin/sh", "/a\"b", "/a\\b"] {
            assert!(quoted("", Path::new(path)).is_err(), "{path}");
        }
    }

    #[test]
    fn only_the_system_service_manages_its_unit() {
        assert!(is_in_unit("1:cpu:/\n0::/system.slice/holdfast.service\n"));
        assert!(!is_in_unit("0::/system.slice/other.service\n"));
        assert!(!is_in_unit("0::/user.slice/user@0.service/holdfast.service\n"));
    }
}
