//! `holdfast context` and `--context`: choose among the credentials of several clusters.

use clap::{Arg, Subcommand};
use holdfast_client::credentials::Credentials;
use holdfast_client::credentials::context::{Contexts, DEFAULT, VARIABLE, parse_name};
use serde::Serialize;
use serde_json::json;

use super::error::CliError;
use super::render;
use super::terminal::Console;

/// Subcommands of `holdfast context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// List contexts.
    List,
    /// Set the context that commands use.
    Use {
        /// Context name.
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Delete a context's credentials file.
    Remove {
        /// Context name.
        #[arg(value_parser = parse_name)]
        name: String,
        /// Delete it even if it holds a token.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Serialize)]
struct Row {
    name: String,
    current: bool,
    cluster: Option<String>,
    addresses: Vec<String>,
    /// Token ID.
    token: Option<String>,
    /// Why the context's credentials file cannot be used.
    error: Option<String>,
}

/// The global `--context` flag.
#[doc(hidden)]
pub fn flag() -> Arg {
    Arg::new("context")
        .long("context")
        .global(true)
        .value_name("NAME")
        .value_parser(parse_name)
        .help("Use this context instead of the current one")
}

/// Runs `command` in the context named by `--context`, ignoring environment variables that may point to another
/// cluster.
pub(super) fn with_context<T>(
    name: Option<&str>,
    console: &mut Console<'_>,
    command: impl FnOnce(&mut Console<'_>) -> T,
) -> T {
    let Some(name) = name else { return command(console) };
    let outer = console.env;
    let env = |variable: &str| match variable {
        VARIABLE => Some(name.to_owned()),
        "HOLDFAST_ADDRESS" | "HOLDFAST_TOKEN" | "HOLDFAST_CA" => None,
        _ => outer(variable),
    };
    command(&mut Console {
        env: &env,
        ..console.reborrow()
    })
}

pub(super) fn context(command: ContextCommand, console: &mut Console<'_>) -> Result<(), CliError> {
    let contexts = Contexts::locate(console.env)?;
    match command {
        ContextCommand::List => list(&contexts, console),
        ContextCommand::Use { name } => {
            contexts.existing(&name)?;
            contexts.select(&name)?;
            warn_of_overrides(&name, console);
            console.show(&json!({ "context": name }), |_, _| format!("current context is {name}"))
        }
        ContextCommand::Remove { name, force } => {
            let path = contexts.existing(&name)?;
            if !force && Credentials::read(&path)?.is_some_and(|credentials| credentials.bearer.is_some()) {
                return Err(CliError::Usage(format!(
                    "context {name} holds a token; run `holdfast logout --context {name}` first, or pass --force"
                )));
            }
            std::fs::remove_file(&path).map_err(CliError::at(&path))?;
            if name != DEFAULT && contexts.selected(&|_| None).is_ok_and(|current| current == name) {
                contexts.select(DEFAULT)?;
                console.note("current context is now default");
            }
            console.show(&json!({ "context": name }), |_, _| format!("context {name} removed"))
        }
    }
}

/// Warns about environment variables that would override this context's credentials in later commands.
pub(super) fn warn_of_overrides(name: &str, console: &mut Console<'_>) {
    for variable in [VARIABLE, "HOLDFAST_ADDRESS", "HOLDFAST_TOKEN", "HOLDFAST_CA"] {
        if (console.env)(variable).is_some_and(|value| !value.is_empty() && value != name) {
            console.note(&format!("{variable} is set and overrides the context; unset it"));
        }
    }
}

fn list(contexts: &Contexts, console: &mut Console<'_>) -> Result<(), CliError> {
    let current = contexts.selected(console.env).ok();
    let row = |name: String| {
        let (credentials, error) = match Credentials::read(&contexts.path(&name)) {
            Ok(credentials) => (credentials, None),
            Err(error) => (None, Some(CliError::from(error).message())),
        };
        Row {
            current: current.as_ref() == Some(&name),
            name,
            cluster: credentials.as_ref().map(|found| found.cluster.to_string()),
            token: credentials
                .as_ref()
                .and_then(|found| Some(found.bearer.as_ref()?.id.to_string())),
            addresses: credentials.map(|found| found.addresses).unwrap_or_default(),
            error,
        }
    };
    let rows: Vec<Row> = contexts.names()?.into_iter().map(row).collect();
    for error in rows.iter().filter_map(|row| row.error.as_ref()) {
        console.note(error);
    }
    console.show(&json!({ "contexts": rows }), |console, _| {
        let cells = rows.iter().map(|row| {
            vec![
                row.name.clone(),
                if row.current { "yes" } else { "" }.to_owned(),
                row.cluster.clone().unwrap_or_default(),
                row.token.clone().unwrap_or_default(),
                row.addresses.join(","),
            ]
        });
        render::table(
            console.width,
            &["context", "current", "cluster", "token", "addresses"],
            cells,
        )
    })
}
