//! `holdfast join`: adds this machine to a cluster.

use std::path::Path;

use holdfast_base::identity::data_dir::{DataDir, DataDirError};
use holdfast_base::join::JoinToken;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::daemon::{Daemon, Origin};
use super::error::CliError;
use super::init::announce;
pub use super::node_syntax::JoinArgs;
use super::terminal::Console;
use crate::config::MAIN_PORT;

/// Joins and runs the node until it is stopped. A machine that has already joined this cluster starts its node, if that is not
/// running.
///
/// # Errors
/// Returns an error if the token is missing or malformed, or if admission or the node fails.
pub fn join(args: JoinArgs, daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<(), CliError> {
    let text = args
        .token
        .or_else(|| (console.env)("HOLDFAST_JOIN_TOKEN"))
        .ok_or_else(|| {
            CliError::Usage(
                "a join token is required; `holdfast token create` on a cluster node prints the full join command"
                    .to_owned(),
            )
        })?;
    let token: JoinToken = text
        .parse()
        .map_err(|error: holdfast_base::join::TokenError| CliError::Usage(error.to_string()))?;
    let at = with_port(&args.at);
    if args.service {
        let origin = |data: &Path| match has_joined(data, &token) {
            true => Origin::Existing,
            false => Origin::Join(&at, &token),
        };
        return super::systemd::install(args.node, origin, daemon, console);
    }
    let config = args.node.config(console.env, nix::unistd::geteuid().is_root())?;
    if !has_joined(&config.data, &token) {
        return Ok(daemon.join(config, &at, token, &mut |summary| announce(summary, console))?);
    }
    if is_running(&config.data) {
        return already_running(&config.data, console);
    }
    Ok(daemon.serve(config, &mut |summary| announce(summary, console))?)
}

/// Whether the directory holds a node of the token's cluster. The token itself may have expired since.
fn has_joined(data: &Path, token: &JoinToken) -> bool {
    let ca = CertificateDer::from_pem_file(data.join("identity/ca.crt"));
    data.join("node.toml").exists() && ca.is_ok_and(|ca| token.matches_ca(&ca).unwrap_or(false))
}

/// Whether a daemon has locked the directory.
pub(super) fn is_running(data: &Path) -> bool {
    matches!(DataDir::open(data), Err(DataDirError::InUse { .. }))
}

pub(super) fn already_running(data: &Path, console: &mut Console<'_>) -> Result<(), CliError> {
    let data = data.display().to_string();
    console.show(&serde_json::json!({ "data": data, "running": true }), |_, _| {
        format!("the node in {data} is already running; nothing changed")
    })
}

/// Appends the default port to an address that has none.
pub(super) fn with_port(at: &str) -> String {
    let tail = at.rsplit_once(']').map_or(at, |(_, tail)| tail);
    let bare_v6 = !at.starts_with('[') && at.matches(':').count() > 1;
    match (bare_v6, tail.contains(':')) {
        (true, _) => format!("[{at}]:{MAIN_PORT}"),
        (false, true) => at.to_owned(),
        (false, false) => format!("{at}:{MAIN_PORT}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_without_a_port_gets_the_default() {
        for (given, expected) in [
            ("host", "host:7400"),
            ("host:1", "host:1"),
            ("10.0.0.1", "10.0.0.1:7400"),
            ("[::1]", "[::1]:7400"),
            ("[::1]:5", "[::1]:5"),
            ("::1", "[::1]:7400"),
        ] {
            assert_eq!(with_port(given), expected);
        }
    }
}
