//! Parses a command line in either its `NOUN VERB` spelling or a hidden one.
//!
//! There are two command trees. The *parser* is derived from [`Cli`], whose shape is public API. The *documented* tree
//! arranges copies of the parser's commands by noun, and supplies help, usage errors and completions. A documented
//! spelling is validated against that tree, then rewritten for the parser.

mod hint;
mod table;

use std::ffi::OsString;

use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches};
pub(super) use table::{Action, SPELLINGS, Spelling};

use super::error::CliError;
use super::lease_ref::task_flag;
use super::{Cli, help, model, run};

/// The verbs that every noun lists first.
const STANDARD_VERBS: [&str; 4] = ["list", "show", "create", "delete"];

/// A parsed command line.
pub(super) struct Invocation {
    pub(super) cli: Cli,
    pub(super) parser: Command,
    pub(super) matches: ArgMatches,
    /// The arguments as the parser saw them.
    pub(super) arguments: Vec<OsString>,
    /// The spelling that was rewritten, if any.
    pub(super) spelling: Option<&'static Spelling>,
}

/// Builds the tree whose matches convert to a [`Cli`].
pub(super) fn parser() -> Command {
    help::decorate(task_flag::add(Cli::command())).version(holdfast_client::release::current())
}

/// Builds the tree that users see.
pub(super) fn documented(parser: &Command) -> Command {
    let root = group(parser, "", None)
        .name("holdfast")
        .version(holdfast_client::release::current())
        .max_term_width(120)
        .disable_help_subcommand(true)
        .args(parser.get_arguments());
    root.override_help(help::SUMMARY)
}

/// Finds a command by its space-separated path.
pub(super) fn find<'a>(root: &'a Command, path: &str) -> Option<&'a Command> {
    path.split_whitespace()
        .try_fold(root, |parent, name| parent.find_subcommand(name))
}

/// Changes the command at a space-separated path, which must exist.
pub(super) fn edit(root: Command, path: &str, change: &dyn Fn(Command) -> Command) -> Command {
    match path.split_once(' ') {
        Some((name, rest)) => root.mut_subcommand(name, |inner| edit(inner, rest, change)),
        None => root.mut_subcommand(path, change),
    }
}

/// Splits a path into its parent's path and its name.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once(' ').unwrap_or(("", path))
}

/// Rebuilds a noun or the root. Hiding replaced commands would not do: completions include hidden ones.
fn group(parser: &Command, path: &'static str, about: Option<&'static str>) -> Command {
    let original = find(parser, path);
    let nouns = table::NOUNS.iter().filter(|(noun, _)| split(noun).0 == path);
    let mut children = Vec::from_iter(nouns.map(|(noun, about)| group(parser, noun, *about)));
    let spellings = SPELLINGS.iter().filter(|one| split(one.path).0 == path);
    children.extend(spellings.filter_map(|one| Some(verb(one, find(parser, one.target)?))));
    for child in original.into_iter().flat_map(Command::get_subcommands) {
        let name = child.get_name();
        let replaces = |one: &Spelling| matches!(one.action, Action::Replace) && split(one.target) == (path, name);
        if !SPELLINGS.iter().any(replaces) && children.iter().all(|other| other.get_name() != name) {
            // An alias such as `secret create` would collide with the verb of that name.
            let collides = child
                .get_all_aliases()
                .any(|alias| children.iter().any(|other| other.get_name() == alias));
            children.push(if collides {
                child.clone().alias(None)
            } else {
                child.clone()
            });
        }
    }
    children.sort_by_key(|child| {
        STANDARD_VERBS
            .iter()
            .take_while(|verb| **verb != child.get_name())
            .count()
    });
    let mut group = Command::new(split(path).1)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(
            children
                .into_iter()
                .enumerate()
                .map(|(at, child)| child.display_order(at)),
        );
    if let Some(text) = about.map(Into::into).or_else(|| original?.get_about().cloned()) {
        group = group.about(text);
    }
    if let Some(text) = original.and_then(Command::get_long_about) {
        group = group.long_about(text.clone());
    }
    group
}

/// Copies a command of the parser under its documented name.
fn verb(spelling: &Spelling, target: &Command) -> Command {
    let name = split(spelling.path).1;
    let mut command = target.clone().name(name).alias(None);
    if let Some(about) = spelling.about {
        command = command.about(about).long_about(None);
    }
    match (spelling.action, name) {
        (Action::Show(lookup), _) => command.arg(lookup.argument()),
        (Action::CreateSubscription, _) => command
            .mut_arg("once", |arg| arg.hide(true))
            .mut_arg("no_acknowledge", |arg| arg.hide(true)),
        _ if spelling.target == "invoice" => command.arg(
            Arg::new("MONTH")
                .conflicts_with("month")
                .help("Billing month, as for --month"),
        ),
        (_, "list") => command.alias("ls"),
        (_, "delete") => command.alias("rm"),
        _ => command,
    }
}

/// The start of a command line, without its global flags.
struct Prefix {
    /// Words and their positions, up to the first flag that is not global.
    words: Vec<(usize, String)>,
    /// That flag.
    flag: Option<String>,
}

impl Prefix {
    fn of(parser: &Command, arguments: &[OsString]) -> Self {
        let mut words = Vec::new();
        let mut rest = arguments
            .iter()
            .map(|word| word.to_string_lossy().into_owned())
            .enumerate()
            .skip(1);
        while let Some((at, word)) = rest.next() {
            if !word.starts_with('-') {
                words.push((at, word));
                continue;
            }
            let long = word.strip_prefix("--").and_then(|flag| flag.split('=').next());
            let Some(global) = parser.get_arguments().find(|arg| arg.get_long() == long) else {
                return Self {
                    words,
                    flag: Some(word),
                };
            };
            if global.get_action().takes_values() && !word.contains('=') {
                rest.next();
            }
        }
        Self { words, flag: None }
    }

    fn names(&self) -> Vec<&str> {
        self.words.iter().map(|(_, word)| word.as_str()).collect()
    }

    /// The commands that the words select, outermost first.
    fn walk<'a>(&self, root: &'a Command) -> Vec<&'a Command> {
        let steps = self.words.iter().scan(root, |parent, (_, word)| {
            *parent = parent.find_subcommand(word)?;
            Some(*parent)
        });
        steps.collect()
    }

    /// Whether the words name a command of the parser, rather than a noun whose verb is missing or misspelled.
    fn is_complete(&self, parser: &Command) -> bool {
        let wants_help = matches!(self.flag.as_deref(), Some("-h" | "--help"));
        let words = self.names();
        // `lease` and `invoice` are nouns, and also the hidden spellings of `lease create` and `invoice show`.
        match words[..] {
            ["lease"] => self.flag.is_some() && !wants_help,
            ["lease", gpus, ..] => self.flag.is_some() || gpus.contains(|c: char| c.is_ascii_digit()),
            ["invoice"] => !wants_help,
            ["invoice", ..] => false,
            _ => self
                .walk(parser)
                .last()
                .is_some_and(|command| !command.has_subcommands()),
        }
    }
}

/// Accepts a standard verb on the commands that need none, or have another name for it.
fn accept_standard_verb(prefix: &Prefix, arguments: &mut Vec<OsString>) {
    match prefix.names()[..] {
        ["queue" | "audit", "list" | "ls", ..] => {
            arguments.remove(prefix.words[1].0);
        }
        ["cluster", "show", ..] => arguments[prefix.words[1].0] = "status".into(),
        _ => {}
    }
}

/// Rewrites a documented spelling for the parser, and returns it.
fn rewrite(parser: &Command, arguments: &mut Vec<OsString>) -> Result<Option<&'static Spelling>, clap::Error> {
    // The rebuilt nouns lack their aliases, such as `secrets`.
    let mut prefix = Prefix::of(parser, arguments);
    for (noun, (at, word)) in prefix.walk(parser).into_iter().zip(&mut prefix.words) {
        if noun.has_subcommands() {
            noun.get_name().clone_into(word);
            arguments[*at] = noun.get_name().into();
        }
    }
    let documented = documented(parser);
    let names = Vec::from_iter(prefix.walk(&documented).into_iter().map(Command::get_name));
    let (words, path) = (&prefix.words[..names.len()], names.join(" "));
    let spelling = SPELLINGS.iter().find(|one| one.path == path);
    if spelling.is_some() || !prefix.is_complete(parser) {
        documented.try_get_matches_from(arguments.iter())?;
    }
    if let (Some(spelling), [nouns @ .., (verb, _)]) = (spelling, words) {
        arguments.splice(*verb..=*verb, spelling.target.split(' ').map(OsString::from));
        for (at, _) in nouns.iter().rev() {
            arguments.remove(*at);
        }
    }
    Ok(spelling)
}

/// Parses a command line. A request for help is returned as [`CliError::Help`].
pub(super) fn parse(mut arguments: Vec<OsString>) -> Result<Invocation, CliError> {
    model::rewrite_context_flag(&mut arguments);
    let mut parser = parser();
    let prefix = Prefix::of(&parser, &arguments);
    accept_standard_verb(&prefix, &mut arguments);
    let report = |error: clap::Error| match error.use_stderr() {
        true => CliError::Usage(hint::usage(&prefix.names(), error)),
        false => CliError::Help(error.to_string()),
    };
    let spelling = rewrite(&parser, &mut arguments).map_err(report)?;
    if let Some(spelling) = spelling
        && let Action::Show(lookup) = spelling.action
    {
        parser = edit(parser, spelling.target, &|list| list.arg(lookup.argument()));
    }
    if spelling.is_some_and(|one| one.target == "invoice")
        && !arguments
            .iter()
            .any(|word| word.to_string_lossy().starts_with("--month"))
    {
        // An argument without a flag name is positional.
        parser = edit(parser, "invoice", &|show| show.mut_arg("month", |arg| arg.long(None)));
    }
    let arguments = run::expand_file(parser.clone(), arguments)?;
    let mut matches = parser.clone().try_get_matches_from(&arguments).map_err(report)?;
    if let Some(index) = task_flag::given(&matches) {
        matches = task_flag::select(parser.clone(), index)
            .try_get_matches_from(&arguments)
            .map_err(report)?;
    }
    if matches
        .subcommand_matches("help")
        .is_some_and(|given| given.get_flag(help::ALL))
    {
        return Err(CliError::Help(
            help::full(documented(&parser)).render_help().to_string(),
        ));
    }
    let cli = Cli::from_arg_matches(&matches).map_err(report)?;
    Ok(Invocation {
        cli,
        parser,
        matches,
        arguments,
        spelling,
    })
}

#[cfg(test)]
mod tests;
