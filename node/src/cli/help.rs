//! Groups the commands by task in `holdfast --help`.

use std::ffi::OsString;

use clap::{Command, CommandFactory};

use super::Cli;
use super::error::CliError;

const GROUPS: [(&str, &str); 15] = [
    ("Sign in", "login logout context console"),
    ("Workspaces and volumes", "workspace volume"),
    (
        "Run jobs",
        "run lease recipe leases show logs why wait rerun renew resize release",
    ),
    (
        "Work with a job",
        "exec cp port-forward open template secret image storage",
    ),
    ("Members and sharing", "member share unshare"),
    ("SSH", "ssh ssh-config ssh-key"),
    ("Size, tune and serve models", "fit finetune service experts"),
    ("Checkpoints and failover", "checkpoints checkpoint transfers migrate"),
    (
        "Find and reserve capacity",
        "gpus plan quote queue reserve reservations unreserve",
    ),
    ("Tenants and prices", "tenant token price tariff storefront sign-up tco"),
    (
        "Billing",
        "bill usage invoice invoices sla balance top-up payment credit budget",
    ),
    ("Set up a node", "doctor init join serve completions help"),
    (
        "Operate the cluster",
        "top cluster nodes node cordon uncordon health check utilization maintenance",
    ),
    (
        "Events",
        "events audit subscribe subscriptions acknowledge unsubscribe webhook email note",
    ),
    ("Try and measure", "demo bench replay chaos"),
];

/// Returns the parser. clap has no headings for subcommands, so its list is replaced.
pub(super) fn command() -> Command {
    let command = super::which::task_flag::add(Cli::command());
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
    command.help_template(format!(
        "{{about}}\n\nUsage: {{usage}}\n{list}\nOptions:\n{{options}}{{after-help}}"
    ))
}

/// Turns `help COMMAND` into `COMMAND --help`, which also reaches the commands that parse their own flags.
pub(super) fn arguments(names: &[String]) -> Result<Vec<OsString>, CliError> {
    let root = Cli::command();
    names.iter().try_fold(&root, |parent, name| {
        let unknown = || CliError::Usage(format!("unknown command `{}`; see `holdfast help`", names.join(" ")));
        parent.find_subcommand(name).ok_or_else(unknown)
    })?;
    let words = ["holdfast"].into_iter().chain(names.iter().map(String::as_str));
    Ok(words.chain(["--help"]).map(OsString::from).collect())
}

#[cfg(test)]
mod tests;
