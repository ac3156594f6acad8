//! `holdfast template`: the programs that `--template NAME` chooses from.

use std::path::PathBuf;

use clap::Subcommand;
use holdfast_base::document;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::link::{TemplateList, TemplateView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_proto::link::Template;
use reqwest::Method;

use super::error::CliError;
use super::job::text;
use super::render;
use super::terminal::Console;

/// Subcommands of `holdfast template`.
#[derive(Debug, Subcommand)]
pub enum TemplateCommand {
    /// List the templates.
    List,
    /// Print a template as a file for `create`.
    Show {
        /// Template name.
        name: Name,
    },
    /// Add a template, or replace the one of this name (operator).
    Create {
        /// Template name.
        name: Name,
        /// A TOML file with `port` and `command`; `holdfast template show jupyter` prints an example.
        #[arg(long, short)]
        file: PathBuf,
    },
    /// Delete an added template; a built-in one of the same name applies again (operator).
    Delete {
        /// Template name.
        name: Name,
    },
}

impl TemplateCommand {
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::List | Self::Show { .. })
    }
}

pub(super) async fn template(
    command: TemplateCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let path = |name: &Name| format!("/v1/templates/{}", segment(name.as_str()));
    match command {
        TemplateCommand::List => console.show(&client.get("/v1/templates").await?.body, table),
        TemplateCommand::Show { name } => console.show(&client.get(&path(&name)).await?.body, as_file),
        TemplateCommand::Create { name, file } => {
            let invalid = |error| CliError::Usage(format!("{}: {error}", file.display()));
            let template: Template = document::from_toml(text::read(&file)?.as_bytes()).map_err(invalid)?;
            let done: Applied = client.command(Method::PUT, &path(&name), &template).await?.body;
            console.show(&done, |_, _| format!("template {name} saved"))
        }
        TemplateCommand::Delete { name } => {
            let done: Applied = client.command(Method::DELETE, &path(&name), &()).await?.body;
            console.show(&done, |_, _| format!("template {name} deleted"))
        }
    }
}

fn as_file(_: &Console<'_>, view: &TemplateView) -> String {
    let is_script = |text: &str| {
        text.ends_with('\n') && !text.contains("'''") && !text.contains(|c: char| c.is_control() && c != '\n')
    };
    let fields = serde_json::json!(view.template);
    // JSON's strings, numbers and lists are also TOML's.
    let lines = fields
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| match value.as_str() {
            Some(text) if is_script(text) => format!("{key} = '''\n{text}'''\n"),
            _ => format!("{key} = {value}\n"),
        });
    lines.collect()
}

fn table(console: &Console<'_>, list: &TemplateList) -> String {
    let rows = list.templates.iter().map(
        |TemplateView {
             name,
             built_in,
             template,
             ..
         }| {
            let images = Vec::from_iter(template.default_for.iter().map(Name::as_str)).join(", ");
            let source = if *built_in { "built-in" } else { "operator" };
            vec![
                name.clone(),
                template.title.clone(),
                template.port.to_string(),
                images,
                source.to_owned(),
            ]
        },
    );
    render::table(
        console.width,
        &["template", "title", "port", "default for", "source"],
        rows,
    )
}
