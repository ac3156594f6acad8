//! Checks the command groups, and generates the CLI reference from the same definitions as `--help`.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use clap::Args;
use holdfast_tools::bench::BenchFlags;
use holdfast_tools::demo::DemoCommand;

use super::*;

fn command() -> Command {
    full(grammar::documented(&grammar::parser()))
}

fn parse(line: &str) -> Result<(), String> {
    let words = format!("holdfast {line}").split(' ').map(OsString::from).collect();
    grammar::parse(words).map(drop).map_err(|error| error.to_string())
}

#[test]
fn the_summary_fits_one_screen_and_names_documented_commands() {
    let (help, root) = (parse("--help").unwrap_err(), command());
    assert!(
        help.lines().count() <= 24 && help.lines().all(|line| line.len() <= 80),
        "{help}"
    );
    for names in help
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split("  ").next())
    {
        for name in names.split_terminator(',') {
            assert!(grammar::find(&root, name).is_some(), "{name}");
        }
    }
}

#[test]
fn workload_commands_begin_with_valid_examples_and_group_their_flags() {
    for example in flags::EXAMPLES.iter().flat_map(|(_, examples)| *examples) {
        assert_eq!(parse(example), Ok(()), "{example}");
    }
    let root = command();
    for path in ["run", "lease create", "service create"] {
        let help = parse(&format!("{path} --help")).unwrap_err();
        assert_eq!(help.lines().nth(2), Some("Examples:"), "{help}");
        let flags = grammar::find(&root, path).unwrap().get_arguments();
        let ungrouped =
            flags.filter(|arg| !arg.is_positional() && !arg.is_hide_set() && arg.get_help_heading().is_none());
        assert!(ungrouped.count() <= 10, "give the new flags of `{path}` a heading");
    }
}

#[test]
fn every_command_is_in_exactly_one_group() {
    let command = command();
    let mut defined: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
    let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    defined.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, defined);
}

fn help_block(command: Command) -> String {
    let help = command.term_width(132).render_help().to_string();
    let lines: Vec<_> = help.trim_end().lines().map(str::trim_end).collect();
    format!("```text\n{}\n```\n", lines.join("\n"))
}

fn sections(parent: &str, command: &Command) -> String {
    let path = format!("{parent} {}", command.get_name());
    if command.is_hide_set() {
        return String::new();
    }
    if command.has_subcommands() {
        return command.get_subcommands().map(|sub| sections(&path, sub)).collect();
    }
    format!(
        "\n### {path}\n\n{}",
        help_block(command.clone().bin_name(&path).disable_help_flag(true))
    )
}

#[test]
fn the_reference_matches_the_help() {
    let root = command();
    let mut page =
        "# CLI reference\n\nGenerated from `holdfast help --all`; see [contributing](contributing.md#cli-reference).\n\n"
            .to_owned();
    page += &help_block(root.clone());
    for (heading, names) in GROUPS {
        page += &format!("\n## {heading}\n");
        for name in names.split(' ') {
            let command = match name {
                "demo" => DemoCommand::augment_args(Command::new(name)),
                "bench" => BenchFlags::augment_args(Command::new(name)),
                _ => root.find_subcommand(name).unwrap().clone(),
            };
            page += &sections("holdfast", &command);
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/cli.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == page,
        "docs/cli.md is out of date; run this test with UPDATE_DOCS=1"
    );
}

/// Every command, flag and value at or below `path`, and whether the reference omits it.
fn spellings(path: &str, command: &Command, found: &mut BTreeMap<String, bool>) {
    for arg in command.get_arguments() {
        let name = arg
            .get_long()
            .map_or_else(|| format!("<{}>", arg.get_id()), |long| format!("--{long}"));
        found.insert(format!("{path} {name}"), arg.is_hide_set() || command.is_hide_set());
        let long = arg
            .get_all_aliases()
            .into_iter()
            .flatten()
            .map(|alias| format!("--{alias}"));
        let short = arg
            .get_all_short_aliases()
            .into_iter()
            .flatten()
            .map(|alias| format!("-{alias}"));
        found.extend(long.chain(short).map(|alias| (format!("{path} {alias}"), true)));
        for value in arg.get_possible_values() {
            for (at, word) in value.get_name_and_aliases().enumerate() {
                found.insert(format!("{path} {name} {word}"), at > 0 || value.is_hide_set());
            }
        }
    }
    for sub in command.get_subcommands() {
        let name = format!("{path} {}", sub.get_name());
        found.extend(sub.get_all_aliases().map(|alias| (format!("{path} {alias}"), true)));
        spellings(&name, sub, found);
        found.insert(name, sub.is_hide_set());
    }
}

// `chaos/e2e.sh api` checks the spellings that the reference shows.
#[test]
fn aliases_and_hidden_flags_are_never_removed() {
    let mut current = BTreeMap::new();
    spellings("holdfast", &grammar::parser(), &mut current);
    let replaced = grammar::SPELLINGS
        .iter()
        .filter(|one| matches!(one.action, grammar::Action::Replace));
    for spelling in replaced {
        *current.get_mut(&format!("holdfast {}", spelling.target)).unwrap() = true;
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/command/help/hidden_spellings.txt");
    let pinned = std::fs::read_to_string(path).unwrap();
    let pinned: Vec<_> = pinned.lines().collect();
    let removed: Vec<_> = pinned.iter().filter(|line| !current.contains_key(**line)).collect();
    assert!(removed.is_empty(), "scripts may use {removed:#?}");
    current.retain(|line, is_hidden| *is_hidden && !pinned.contains(&line.as_str()));
    let new = Vec::from_iter(current.into_keys()).join("\n");
    assert!(new.is_empty(), "append to hidden_spellings.txt:\n{new}");
}
