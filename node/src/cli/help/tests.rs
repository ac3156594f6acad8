//! Checks the command groups, and generates the CLI reference from the same definitions as `--help`.

#![allow(clippy::unwrap_used)]

use clap::Args;
use holdfast_tools::bench::BenchFlags;
use holdfast_tools::demo::DemoCommand;

use super::*;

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
        "# CLI reference\n\nGenerated from `holdfast --help`; see [contributing](contributing.md#cli-reference).\n\n"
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
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cli.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == page,
        "docs/cli.md is out of date; run this test with UPDATE_DOCS=1"
    );
}
