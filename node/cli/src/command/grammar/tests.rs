//! Checks the `NOUN VERB` spellings against the commands that they stand for.

#![allow(clippy::unwrap_used)]

use clap::Parser;

use super::*;

fn words(line: &str) -> Vec<OsString> {
    ["holdfast"]
        .into_iter()
        .chain(line.split_whitespace())
        .map(Into::into)
        .collect()
}

/// The parsed command, or else the help or the error.
fn outcome(line: &str) -> String {
    parse(words(line)).map_or_else(|error| error.to_string(), |parsed| format!("{:?}", parsed.cli))
}

/// The command as parsed without any rewriting.
fn derived(line: &str) -> String {
    format!(
        "{:?}",
        Cli::try_parse_from(words(line)).unwrap_or_else(|error| panic!("{line}: {error}"))
    )
}

fn required_arguments(target: &str) -> &'static str {
    match target {
        "lease" => "1xh100 --for 1h -- lease list",
        "reserve" => "1xh100 --from 1h --for 1h",
        "renew" => "a --for 1h",
        "resize" | "price set" | "budget set" => "a 2",
        "service key revoke" => "a tok-0123456789abcdef",
        "note" | "image save" => "a b",
        "acknowledge" => "a 12.0",
        "unreserve" => "reservation-1",
        "token revoke" => "tok-0123456789abcdef",
        "webhook add" => "https://example.com/hook",
        "node clear-gpu" | "node quarantine-gpu" => "GPU-00000000-0000-0000-0000-000000000001",
        "checkpoints" => "a",
        "invoice" | "top-up" => "",
        list if list.ends_with("list") || (list.ends_with('s') && list != "logs") => "",
        _ => "a",
    }
}

#[test]
fn every_spelling_parses_like_its_target_with_global_flags_anywhere() {
    for Spelling {
        path, target, action, ..
    } in SPELLINGS
    {
        let rest = required_arguments(target);
        let item = if matches!(action, Action::Show(_)) { "item" } else { "" };
        let flags = " --json --address list --context=show ";
        let expected = derived(&format!("{flags} {target} {rest}"));
        assert_eq!(outcome(&format!("{flags} {target} {rest}")), expected);
        for (at, _) in format!(" {path} ").match_indices(' ') {
            let mut line = format!(" {path} {rest} {item}");
            line.insert_str(at, flags);
            assert_eq!(outcome(&line), expected, "{line}");
        }
    }
}

#[test]
fn help_and_usage_errors_name_the_documented_spelling() {
    let nouns = table::NOUNS.iter().map(|(noun, _)| *noun);
    for path in SPELLINGS.iter().map(|one| one.path).chain(nouns) {
        let text = outcome(&format!("{path} --help"));
        assert!(text.contains(&format!("Usage: holdfast {path} ")), "{text}");
        help::arguments(&Vec::from_iter(path.split(' ').map(str::to_owned))).unwrap();
    }
    for (line, expected) in [
        ("lease", "Commands:"),
        ("lease lst", "'list'"),
        ("invoice shw", "'show'"),
        ("lease 1xh100", "--for <DURATION>"),
        ("lease renew --for 1h", "Usage: holdfast lease renew"),
        ("lease create --for 1h -- true", "Usage: holdfast lease create"),
        ("node show", "Usage: holdfast node show"),
        ("nodes extra", "unexpected argument"),
    ] {
        assert!(outcome(line).contains(expected), "{line}: {}", outcome(line));
    }
}

#[test]
fn hidden_spellings_keep_their_meaning() {
    for line in [
        "lease h100 --for 1h -- list",
        "lease any --for 1h",
        "lease 1xlist --for 1h",
        "lease --name list 1xh100 --for 1h",
        "lease --context list --no-gpu --for 1h",
        "invoice",
        "invoice --tenant list",
        "show list",
        "ls",
        "image rm a",
        "secrets rm a",
        "member add a",
        "services keys ls a",
        "exec a lease list",
        "recipes",
        "health --all",
        "demo --help",
    ] {
        assert_eq!(outcome(line), derived(line), "{line}");
    }
}

#[test]
fn the_task_flag_applies_to_lease_verbs() {
    assert_eq!(outcome("lease logs a --task 3"), outcome("logs a --task 3"));
    assert_ne!(outcome("lease logs a --task 3"), outcome("logs a"));
}

#[test]
fn every_noun_has_the_standard_verbs_that_apply() {
    let root = documented(&parser());
    root.clone().debug_assert();
    for noun in root.get_subcommands().filter(|noun| noun.has_subcommands()) {
        let expected = match noun.get_name() {
            // `join` and `login` create these.
            "node" | "context" => "list show delete",
            "gpu" | "invoice" | "recipe" | "check" | "sign-up" => "list show",
            "price" => "list show create",
            "event" | "payment" => "list create",
            "storage" | "topology" => "show delete",
            "tariff" | "storefront" | "email" | "maintenance" => "show",
            "cluster" | "credit" | "experts" | "health" | "slurm" => "",
            _ => "list show create delete",
        };
        let has = |verb: &&str| noun.get_subcommands().any(|one| one.get_name() == *verb);
        assert_eq!(
            Vec::from_iter(STANDARD_VERBS.into_iter().filter(has)).join(" "),
            expected,
            "{noun}"
        );
    }
}

#[test]
fn completions_offer_only_documented_commands() {
    let mut script = Vec::new();
    clap_complete::generate(
        clap_complete::Shell::Bash,
        &mut documented(&parser()),
        "holdfast",
        &mut script,
    );
    let script = String::from_utf8(script).unwrap();
    assert!(script.contains("lease,renew)") && !script.contains("unreserve"));
}

#[test]
fn standard_verbs_and_a_positional_month_are_accepted() {
    for (line, target) in [
        ("invoice show 2027-01", "invoice --month 2027-01"),
        ("invoice show --tenant a last", "invoice --tenant a --month last"),
        ("invoice show --month=last", "invoice --month last"),
        ("queue --json list --name list", "queue --json --name list"),
        ("queue --name list", "queue --name list"),
        ("audit list", "audit"),
        ("cluster show", "cluster status"),
        ("context show", "context list"),
    ] {
        assert_eq!(outcome(line), derived(target), "{line}");
    }
    assert!(outcome("invoice show last --month last").contains("cannot be used with"));
}

#[test]
fn commands_of_other_tools_point_to_the_equivalent() {
    for (line, expected) in [
        ("job list", "holdfast lease list"),
        ("ps --all", "holdfast ps --ended"),
        ("lease list --tenant a -a", "holdfast ps --ended"),
        ("ps --endd", "Usage: holdfast ps"),
        ("credit list", "holdfast invoice show"),
        ("payment show a", "holdfast payment list"),
        ("price delete h100", "holdfast tariff apply"),
        ("run --gpus 1 -- echo hi", "holdfast run 1xh100"),
        ("run --time 1h", "`--for 1h`"),
        ("run 1xh100 --for 1h python3 train.py", "put `--` before"),
        ("run 1xh100 --for 1h --imag x", "'--image'"),
        ("sbatch job.sh", "--detach"),
        ("srun --gres gpu:1 true", "holdfast run 1xh100"),
        ("squeue", "holdfast queue"),
        ("scancel 4", "holdfast release"),
        ("sinfo", "holdfast gpu list"),
        ("ps -o json", "holdfast ps --json"),
        ("apply -f x.yaml", "holdfast run -f"),
        ("config get-contexts", "holdfast context list"),
        ("whoami", "holdfast context list"),
        ("version", "holdfast --version"),
        ("run 1xh100 --for 1h --rm -- ls", "omit it"),
        ("reservation delete mine", "holdfast reservation list"),
        ("workspace restart pod", "holdfast workspace stop"),
        ("service stop web", "holdfast service scale NAME 0"),
        ("pod list", "holdfast lease list"),
        ("describe x", "holdfast lease show"),
        ("stop dev", "holdfast workspace stop"),
        ("lease get", "holdfast lease show"),
        ("lease get a -o json", "holdfast lease show"),
    ] {
        assert!(outcome(line).contains(expected), "{line}: {}", outcome(line));
    }
}

#[test]
fn a_named_plan_is_told_from_the_default() {
    for line in [
        "lease create 1xh100 --for 1h PLAN -- true",
        "run 1xh100 --for 1h PLAN -- true",
        "plan 1xh100 PLAN",
        "service create web 1xh100 PLAN -- true",
    ] {
        for (plan, is_named) in [("", false), ("--plan on-demand", true)] {
            let parsed = outcome(&line.replace("PLAN", plan));
            assert!(parsed.contains(&format!("is_named: {is_named}")), "{line}: {parsed}");
        }
    }
}
