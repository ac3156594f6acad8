//! `holdfast ssh`, `ssh-config` and `ssh-key`.

mod config;
mod install;
mod key;

use clap::Subcommand;

use super::error::{CliError, code};
use super::exec::{self, ExecArgs};
use super::terminal::Console;

/// The SSH commands.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum SshCommand {
    /// Open a login shell in a workspace or lease, or run a command line.
    ///
    /// Needs no key, SSH client or open SSH port. As with ssh, the remote shell interprets the command, and its exit code is returned.
    #[command(name = "ssh")]
    Shell(ExecArgs),
    /// Print an OpenSSH configuration for ssh, scp, rsync and VS Code.
    ///
    /// Use --install to put it into ~/.ssh/config, or pass it to `ssh -F`. If no key in ~/.ssh is stored yet, creates and stores one.
    #[command(name = "ssh-config")]
    Config(config::ConfigArgs),
    /// Manage the public keys that may log in to a tenant's leases.
    #[command(name = "ssh-key", alias = "ssh-keys", subcommand)]
    Key(key::KeyCommand),
}

impl SshCommand {
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Key(key::KeyCommand::List(_)))
    }

    pub(super) async fn run(self, console: &mut Console<'_>) -> Result<u8, CliError> {
        // Editors start the proxy without the shell's environment, so it must work without credentials.
        if let Self::Config(args) = &self
            && !args.proxy.is_empty()
        {
            return config::proxy(args, console).await.map(|()| code::DONE);
        }
        let client = console.client()?;
        let result = match self {
            Self::Shell(mut args) => {
                args.as_ssh = true;
                exec::exec(args, &client, console).await
            }
            Self::Config(args) => config::print(args, &client, console).await.map(|()| code::DONE),
            Self::Key(command) => key::run(command, &client, console).await.map(|()| code::DONE),
        };
        console.save_addresses(&client);
        result
    }
}
