//! The one-screen `holdfast --help`, and `holdfast help --all`, which groups every command by task.

mod flags;

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};

use super::error::CliError;
use super::grammar;

/// ID of `help --all`.
pub(super) const ALL: &str = "all";

/// The output of `holdfast --help`: at most 24 lines of 80 columns.
pub(super) const SUMMARY: &str = "\
Run jobs, workspaces and services on leased GPUs

Usage: holdfast [--json] [--context NAME] <COMMAND>

Everyday commands:
  login      Sign in to a cluster
  run        Upload this directory and run a command in it on GPUs
  ps         List leases
  logs       Print a lease's logs
  why        Explain a lease's history and current state
  ssh        Open a shell in a workspace or lease
  cp         Copy files from or to a lease
  release    End leases and stop their workloads
  quote      Compare the cost of GPU models and plans
  balance    Show funds, spending and budgets

Resources (holdfast NOUN list|show|create|delete, where they apply):
  workspace, service, lease, volume, checkpoint, image, secret, ssh-key,
  gpu, reservation, invoice, budget, member, token

Operate a cluster:
  demo, doctor, init, join, top, cluster, node, tenant, price

See `holdfast help COMMAND`, or `holdfast help --all` for every command.";

const EXIT_CODES: &str = "\
Exit codes:
    0  success
    1  `holdfast doctor` found an error
   64  usage error
   65  request rejected; nothing changed
   66  lease ended before its workload (released, expired, preempted, capped, or failed to start)
   69  no node is reachable
   70  internal node error
   73  lease or reservation rejected: insufficient funds, budget spent, or tenant suspended
   74  local I/O error
   75  outcome unknown; check whether the command took effect before retrying
   76  invalid response from a node
   77  permission denied or invalid token
   78  invalid configuration or credentials
  130  interrupted by Ctrl-C (143 for SIGTERM, 129 for SIGHUP); workloads keep running
Without --detach, `run` and `lease create` exit with the workload's exit code.

Environment:
  HOLDFAST_ADDRESS  node addresses (comma-separated host:port)
  HOLDFAST_TOKEN    access token
  HOLDFAST_CA       cluster CA certificate, as a path or PEM
  HOLDFAST_CONTEXT  context to use instead of the current one
  HOLDFAST_CONFIG   directory of credentials.toml (default: ~/.config/holdfast; %APPDATA%\\holdfast on Windows)";

const GROUPS: [(&str, &str); 14] = [
    ("Sign in", "login logout context console"),
    ("Workspaces and volumes", "workspace volume"),
    (
        "Run jobs",
        "run ps show logs why wait release lease checkpoint recipe slurm",
    ),
    (
        "Work with a job",
        "exec cp port-forward open template secret image storage",
    ),
    ("Members and sharing", "member share unshare"),
    ("SSH", "ssh ssh-config ssh-key"),
    ("Size, tune and serve models", "fit finetune service experts"),
    ("Find and reserve capacity", "gpu plan quote queue reservation"),
    ("Tenants and prices", "tenant token price tariff storefront sign-up tco"),
    ("Billing", "usage invoice sla balance top-up payment credit budget"),
    ("Set up a node", "doctor init join serve completions help"),
    (
        "Operate the cluster",
        "top cluster node topology shared-root health check utilization maintenance",
    ),
    ("Events", "event audit subscription webhook email"),
    ("Try and measure", "demo bench replay chaos"),
];

/// Adds examples, flag headings and `help --all` to the parser.
pub(super) fn decorate(mut parser: Command) -> Command {
    for (path, examples) in flags::EXAMPLES {
        parser = grammar::edit(parser, path, &|command| flags::arrange(command, examples));
    }
    let all = Arg::new(ALL)
        .long(ALL)
        .short('a')
        .action(ArgAction::SetTrue)
        .conflicts_with("command")
        .help("List every command, global option, exit code and environment variable");
    parser.mut_subcommand("help", |help| help.arg(all))
}

/// Formats `command`'s help for `help --all`. clap has no headings for subcommands, so its list is replaced.
pub(super) fn full(command: Command) -> Command {
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("\n{heading}:\n");
        for sub in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            list += &format!("  {:<15}{}", sub.get_name(), sub.get_about().unwrap_or_default());
            let aliases: Vec<&str> = sub.get_visible_aliases().collect();
            if !aliases.is_empty() {
                list += &format!(" (also: {})", aliases.join(", "));
            }
            list.push('\n');
        }
    }
    command
        .override_help(None)
        .after_help(EXIT_CODES)
        .help_template(format!(
            "{{about}}\n\nUsage: {{usage}}\n{list}\nOptions:\n{{options}}{{after-help}}"
        ))
}

/// Turns `help COMMAND` into `COMMAND --help`, which also reaches the commands that parse their own flags.
pub(super) fn arguments(names: &[String]) -> Result<Vec<OsString>, CliError> {
    let (parser, path) = (grammar::parser(), names.join(" "));
    if grammar::find(&parser, &path).is_none() && grammar::find(&grammar::documented(&parser), &path).is_none() {
        return Err(CliError::Usage(format!(
            "unknown command `{path}`; see `holdfast help --all`"
        )));
    }
    let words = ["holdfast"].into_iter().chain(names.iter().map(String::as_str));
    Ok(words.chain(["--help"]).map(OsString::from).collect())
}

#[cfg(test)]
mod tests;
