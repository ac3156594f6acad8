//! `--task INDEX`, for every command that is about a lease.

use std::any::TypeId;

use clap::{Arg, ArgMatches, Command, value_parser};

use super::LeaseRef;

const ID: &str = "array_task";

fn is_lease_argument(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<LeaseRef>() && (arg.is_positional() || arg.get_id() == "lease")
}

/// Adds the flag to a command and its subcommands.
pub(in crate::command) fn add(command: Command) -> Command {
    let lease_argument = command
        .get_arguments()
        .find(|arg| is_lease_argument(arg))
        .map(|arg| arg.get_id().clone());
    let flag = lease_argument.map(|lease_argument| {
        Arg::new(ID)
            .long("task")
            .value_name("INDEX")
            .value_parser(value_parser!(u32))
            .requires(lease_argument)
            .help("Select one task of an array; the same as NAME_INDEX")
    });
    command.args(flag).mut_subcommands(add)
}

/// Returns the flag's value.
pub(in crate::command) fn given(matches: &ArgMatches) -> Option<u32> {
    match matches.subcommand() {
        Some((_, inner)) => given(inner),
        None => matches.try_get_one(ID).ok()?.copied(),
    }
}

/// Returns a parser that reads the name of a lease as this task of it.
pub(in crate::command) fn select(command: Command, index: u32) -> Command {
    let parse = move |text: &str| super::parse(text)?.task(index);
    command
        .mut_args(|arg| {
            if is_lease_argument(&arg) {
                arg.value_parser(parse)
            } else {
                arg
            }
        })
        .mut_subcommands(|inner| select(inner, index))
}
