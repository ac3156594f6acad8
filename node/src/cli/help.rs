//! Groups the commands by task in `holdfast --help`.

use clap::{Command, CommandFactory};

use super::Cli;

const GROUPS: [(&str, &str); 9] = [
    ("Run jobs", "run lease leases show logs why renew resize release"),
    ("Work with a job", "exec cp port-forward secret image"),
    ("Checkpoints and failover", "checkpoints checkpoint transfers migrate"),
    (
        "Find and reserve capacity",
        "gpus plan queue reserve reservations unreserve",
    ),
    ("Tenants and billing", "tenant token price bill"),
    ("Set up a node", "doctor init join serve completions"),
    ("Operate the cluster", "cluster nodes node cordon uncordon"),
    (
        "Events",
        "events subscribe subscriptions acknowledge unsubscribe webhook note",
    ),
    ("Try and measure", "demo bench replay chaos"),
];

/// Returns the parser. clap has no headings for subcommands, so its list is replaced.
pub(super) fn command() -> Command {
    let command = Cli::command();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("\n{heading}:\n");
        for sub in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            list += &format!("  {:<15}{}\n", sub.get_name(), sub.get_about().unwrap_or_default());
        }
    }
    command.help_template(format!(
        "{{about}}\n\nUsage: {{usage}}\n{list}\nOptions:\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests;
