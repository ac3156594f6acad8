//! Suggestions for the commands of other tools, where the most similar spelling would mislead.

/// Returns the usage error for a command line that starts with `words` and failed to parse.
pub(super) fn for_words(words: &[&str]) -> Option<String> {
    const LIST: &str =
        "workloads run in leases: list them with `holdfast lease list`, or start one with `holdfast run`";
    const SHOW: &str = "use `holdfast lease show LEASE` or `holdfast lease list`; other nouns have the same verbs";
    const STOP: &str =
        "end a lease with `holdfast release LEASE`, or stop a workspace with `holdfast workspace stop NAME`";
    const DELETE: &str = "end a lease with `holdfast release LEASE`, or delete a workspace and its files with `holdfast workspace delete NAME`";
    let (count, tip) = match words {
        ["job" | "jobs" | "pod" | "pods", ..] => (1, LIST),
        ["describe" | "get" | "inspect", ..] => (1, SHOW),
        ["stop" | "kill", ..] => (1, STOP),
        ["terminate" | "destroy", ..] => (1, DELETE),
        ["history", ..] => (
            1,
            "`holdfast why LEASE` prints a lease's history, and `holdfast lease list --ended` past leases",
        ),
        ["lease", "describe" | "get" | "inspect", ..] => (2, SHOW),
        ["lease", "stop" | "kill", ..] => (2, STOP),
        _ => return None,
    };
    let command = words[..count].join(" ");
    Some(format!("error: unrecognized subcommand '{command}'\n\n  tip: {tip}"))
}
