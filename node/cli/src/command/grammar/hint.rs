//! Suggestions for missing verbs and the commands of other tools, where the most similar spelling would mislead.

use clap::error::{ContextKind, ErrorKind};

/// Returns the usage error for a command line that starts with `words` and failed to parse.
pub(super) fn usage(words: &[&str], mut error: clap::Error) -> String {
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    match (words, argument.as_deref()) {
        (["ps" | "ls" | "leases"] | ["lease", "list" | "ls"], Some(flag @ ("--all" | "-a"))) => format!(
            "error: unexpected argument '{flag}' found\n\n  tip: `holdfast ps` lists active leases, and \
             `holdfast ps --ended` past ones; add `--limit all` for the whole list"
        ),
        (["run", ..] | ["lease", "create", ..], Some(flag @ ("--gpus" | "--gpu" | "--gres"))) => format!(
            "error: unexpected argument '{flag}' found\n\n  tip: give the GPU count and model without a flag, as in \
             `holdfast run 1xh100 --for 1h -- COMMAND`"
        ),
        (["ps" | "ls" | "leases"] | ["lease", "list" | "ls"], Some(flag @ ("-o" | "--output" | "--format"))) => {
            format!("error: unexpected argument '{flag}' found\n\n  tip: for JSON, use `holdfast ps --json`")
        }
        (["run", ..] | ["lease", "create", ..], Some(flag @ "--time")) => {
            format!("error: unexpected argument '{flag}' found\n\n  tip: set the lease's duration with `--for 1h`")
        }
        (["run", ..] | ["lease", "create", ..], Some(flag @ ("-i" | "-t" | "--interactive" | "--tty"))) => format!(
            "error: unexpected argument '{flag}' found\n\n  tip: for a shell, use \
             `holdfast run 1xh100 --for 1h --kind session`"
        ),
        (["run", ..] | ["lease", "create", ..], Some(flag @ ("-p" | "--publish"))) => format!(
            "error: unexpected argument '{flag}' found\n\n  tip: name the workload's port, as in `--port 8888`, then \
             run `holdfast open LEASE`"
        ),
        (["run", ..] | ["lease", "create", ..], Some(flag @ "--rm")) => {
            format!("error: unexpected argument '{flag}' found\n\n  tip: omit it; a lease ends when its command exits")
        }
        (["reservation" | "reservations", "delete", ..], _) if error.kind() == ErrorKind::ValueValidation => {
            let cause = error.to_string();
            let cause = cause.lines().next().unwrap_or_default();
            format!("{cause}\n\n  tip: `holdfast reservation list` shows each reservation's ID")
        }
        (["run", ..] | ["lease", "create", ..], Some(word))
            if error.kind() == ErrorKind::UnknownArgument && !word.starts_with('-') =>
        {
            format!(
                "error: unexpected argument '{word}' found\n\n  tip: put `--` before the command, as in \
                 `holdfast run 1xh100 --for 1h -- COMMAND`"
            )
        }
        _ => {
            // Clap suggests passing an unknown flag as a value, which helps only with a negative number.
            let is_flag = |word: &String| word.trim_start_matches('-').starts_with(char::is_alphabetic);
            if error.kind() == ErrorKind::UnknownArgument && argument.as_ref().is_some_and(is_flag) {
                error.remove(ContextKind::Suggested);
            }
            for_words(words).unwrap_or_else(|| error.to_string().trim_end().to_owned())
        }
    }
}

fn for_words(words: &[&str]) -> Option<String> {
    const LIST: &str =
        "workloads run in leases: list them with `holdfast lease list`, or start one with `holdfast run`";
    const SHOW: &str = "use `holdfast lease show LEASE` or `holdfast lease list`; other nouns have the same verbs";
    const STOP: &str =
        "end a lease with `holdfast release LEASE`, or stop a workspace with `holdfast workspace stop NAME`";
    const DELETE: &str = "end a lease with `holdfast release LEASE`, or delete a workspace and its files with `holdfast workspace delete NAME`";
    // `count` is the number of words that make up the unrecognized command.
    let (count, tip) = match words {
        ["job" | "jobs" | "pod" | "pods", ..] => (1, LIST),
        ["describe" | "get" | "inspect", ..] => (1, SHOW),
        ["stop" | "kill", ..] => (1, STOP),
        ["terminate" | "destroy" | "rm", ..] => (1, DELETE),
        ["start" | "restart", ..] => (
            1,
            "start a stopped workspace with `holdfast workspace start NAME`, or a job with `holdfast run`",
        ),
        ["billing", ..] => (
            1,
            "see `holdfast balance`, `holdfast invoice show` or `holdfast lease bill LEASE`",
        ),
        ["workspace" | "workspaces", "snapshot", ..] => (
            2,
            "snapshots are automatic: `holdfast workspace snapshots NAME` lists them, and \
             `holdfast workspace fork NAME COPY` keeps the current files",
        ),
        ["pull", ..] => (1, "nodes pull the image that `holdfast run --image IMAGE` names"),
        ["history", ..] => (
            1,
            "`holdfast why LEASE` prints a lease's history, and `holdfast lease list --ended` past leases",
        ),
        ["apply", ..] => (1, "run a job file, written in TOML, with `holdfast run -f job.toml`"),
        ["config", ..] => (
            1,
            "list clusters with `holdfast context list`, and select one with `holdfast context use NAME`",
        ),
        ["version", ..] => (1, "use `holdfast --version`"),
        ["whoami", ..] => (
            1,
            "`holdfast context list` shows the current cluster and your token's ID",
        ),
        ["workspace" | "workspaces", "restart" | "reboot", ..] => (
            2,
            "run `holdfast workspace stop NAME`, then `holdfast workspace start NAME`",
        ),
        ["service" | "services", "stop", ..] => (2, "stop all instances with `holdfast service scale NAME 0`"),
        ["service" | "services", "start", ..] => (
            2,
            "start instances with `holdfast service scale NAME 1`, or a new service with `holdfast service create`",
        ),
        ["service" | "services", "restart", ..] => (2, "use `holdfast service update NAME --restart`"),
        ["lease", "describe" | "get" | "inspect", ..] => (2, SHOW),
        ["lease", "stop" | "kill", ..] => (2, STOP),
        ["credit" | "payment" | "price", ..] => (2, for_billing(words)?),
        [command, ..] => (1, for_slurm(command)?),
        [] => return None,
    };
    let command = words[..count].join(" ");
    Some(format!("error: unrecognized subcommand '{command}'\n\n  tip: {tip}"))
}

fn for_billing(words: &[&str]) -> Option<&'static str> {
    Some(match words {
        ["credit", "list" | "ls" | "show", ..] => {
            "`holdfast invoice show --tenant TENANT` lists a month's payments, and `holdfast balance` credit limits"
        }
        ["credit", "create", ..] => "record a payment with `holdfast credit add`",
        ["credit", "delete" | "rm" | "remove", ..] => {
            "reverse a payment with `holdfast credit withdraw`, or a charge with `holdfast credit refund`"
        }
        ["payment", "show", ..] => {
            "`holdfast payment list --limit all` shows every online payment with its refunds and disputes"
        }
        ["price", "delete" | "rm" | "remove", ..] => {
            "run `holdfast tariff apply FILE` on a file with the line `gpus.MODEL = \"none\"`"
        }
        _ => return None,
    })
}

fn for_slurm(command: &str) -> Option<&'static str> {
    Some(match command {
        "sbatch" => "submit a job with `holdfast run 1xh100 --for 1h --detach -- bash job.sh`",
        "srun" => "run a command with `holdfast run 1xh100 --for 1h -- COMMAND`",
        "squeue" => "`holdfast ps` lists active leases, and `holdfast queue` waiting ones in order",
        "scancel" => "end a lease with `holdfast release LEASE`",
        "sinfo" => "list GPUs with `holdfast gpu list`",
        _ => return None,
    })
}
