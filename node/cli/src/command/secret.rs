//! `holdfast secret`: sets, lists and removes a tenant's secrets.

mod docker;

use std::io::{self, IsTerminal, Read};

use clap::{Args, Subcommand};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{SecretList, SecretOrder};
use holdfast_client::wire::service::{ServiceList, ServiceView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_proto::setting::{SECRET_BYTES_MAX, is_variable_name};
use reqwest::Method;

use super::error::CliError;
use super::job::text;
use super::render;
use super::services::tenant_query;
use super::terminal::Console;
use crate::tty::InputMode;

/// Subcommands of `holdfast secret`.
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Store a secret; `--secret NAME` sets it as an environment variable.
    #[command(alias = "create")]
    Set {
        /// Variable name, such as HF_TOKEN, or NAME=VALUE.
        name: String,
        /// Its value, up to 32 KiB [default: read from stdin, which keeps it out of the shell's history].
        #[arg(allow_hyphen_values = true)]
        value: Option<String>,
        /// The owning tenant.
        #[command(flatten)]
        of: Owner,
    },
    /// List the names of secrets.
    #[command(alias = "ls")]
    List(Owner),
    /// Remove a secret.
    #[command(aliases = ["rm", "delete"])]
    Remove {
        /// Its name.
        name: String,
        /// The owning tenant.
        #[command(flatten)]
        of: Owner,
    },
}

/// The tenant that owns the secrets.
#[derive(Debug, Args)]
pub struct Owner {
    /// Tenant, for an operator [default: the token's, or `default`].
    #[arg(long)]
    tenant: Option<Name>,
    /// Member who owns the secrets, for an administrator [default: a member's own secrets, or else the tenant's].
    #[arg(long)]
    user: Option<String>,
}

impl Owner {
    fn path(&self, name: Option<&str>) -> Result<String, CliError> {
        if name.is_some_and(|name| !is_variable_name(name)) {
            return Err(CliError::Usage(
                "a secret's name must be a variable name, such as HF_TOKEN".to_owned(),
            ));
        }
        let mut query = tenant_query(self.tenant.as_ref());
        if let Some(user) = self.user.as_ref().filter(|_| name.is_some()) {
            query = format!(
                "{query}{}user={}",
                if query.is_empty() { '?' } else { '&' },
                segment(user)
            );
        }
        Ok(format!(
            "/v1/secrets{}{query}",
            name.map(|name| format!("/{name}")).unwrap_or_default(),
        ))
    }

    /// Returns the services that use a secret. The result only feeds a warning, so errors yield an empty list.
    async fn services_with(&self, secret: &str, client: &Client) -> Vec<Name> {
        let list = client.get::<ServiceList>("/v1/services").await;
        let mut services = list.map(|list| list.body.services).unwrap_or_default();
        services.retain(|view| view.instance.job.secrets.iter().any(|name| name == secret));
        let mut names = Vec::new();
        for view in services {
            // An operator sees every tenant's services; the API knows which tenant is meant.
            let path = format!(
                "/v1/services/{}{}",
                segment(view.name.as_str()),
                tenant_query(self.tenant.as_ref())
            );
            let own = client.get::<ServiceView>(&path).await;
            names.extend(own.is_ok_and(|own| own.body.tenant == view.tenant).then_some(view.name));
        }
        names
    }
}

/// Reads one line without echo from a terminal, or all of a pipe, and strips the trailing newline.
pub(super) fn read_value(name: &str, console: &mut Console<'_>) -> Result<String, CliError> {
    // Twice the maximum size allows for UTF-16; the 8 bytes are for a byte order mark and a line ending.
    let (mut bytes, limit) = (Vec::new(), 2 * SECRET_BYTES_MAX as u64 + 8);
    let read = match console.is_terminal && io::stdin().is_terminal() {
        true => {
            // Git Bash's own window counts as a terminal, but is a pipe whose echo cannot be turned off.
            let hidden = InputMode::without_echo();
            let warning = if hidden.is_ok() { "" } else { " (shown as you type)" };
            write!(console.err, "{name}{warning}: ").and_then(|()| console.input.read_until(b'\n', &mut bytes))
        }
        false => (&mut console.input).take(limit).read_to_end(&mut bytes),
    };
    read.map_err(CliError::Io)?;
    let text = text::decode(&bytes)
        .ok_or_else(|| CliError::Usage("a secret must be text; encode binary data with base64".to_owned()))?;
    match text.strip_suffix("\r\n").or(text.strip_suffix('\n')).unwrap_or(&text) {
        "" => Err(CliError::Usage(format!("stdin had no value for {name}"))),
        value => Ok(value.to_owned()),
    }
}

/// Formats one name per line, followed by a table of personal and shared secrets.
fn describe(list: &SecretList) -> String {
    let views = list.owned.iter().filter(|view| view.personal || view.shared);
    let rows = Vec::from_iter(views.map(|view| {
        let member = view.owner.as_deref().filter(|_| view.personal).unwrap_or("-");
        let shared = if view.shared { "yes" } else { "no" };
        vec![view.name.clone(), render::plain(member), shared.to_owned()]
    }));
    let names = list.secrets.join("\n");
    if rows.is_empty() {
        return names;
    }
    let table = render::table(u16::MAX, &["SECRET", "MEMBER", "SHARED"], rows);
    format!("{names}\n\n{table}").trim_start().to_owned()
}

pub(super) async fn secret(command: SecretCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    match command {
        SecretCommand::Set { name, value, of } => {
            let joined = name.split_once('=').filter(|_| value.is_none());
            let (name, value) = joined.map_or((&*name, value.as_deref()), |(name, value)| (name, Some(value)));
            let path = of.path(Some(name))?;
            let value = value
                .filter(|value| *value != "-")
                .map_or_else(|| read_value(name, console), |value| Ok(value.to_owned()))?;
            let (value, notes) = match name {
                docker::SECRET => docker::resolve_helpers(value),
                _ => (value, Vec::new()),
            };
            for note in notes {
                console.note(&note.replace(char::is_control, " "));
            }
            let done: Applied = client.command(Method::PUT, &path, &SecretOrder { value }).await?.body;
            for service in of.services_with(name, client).await {
                console.note(&format!(
                    "running instances keep the old value until `holdfast service update {service} --restart`"
                ));
            }
            console.show(&done, |_, _| format!("secret {name} set"))
        }
        SecretCommand::List(of) => {
            let mut list: SecretList = client.get(&of.path(None)?).await?.body;
            if of.user.is_some() {
                list.owned.retain(|view| view.personal && view.owner == of.user);
                list.secrets = list.owned.iter().map(|view| view.name.clone()).collect();
            }
            if list.secrets.is_empty() && list.owned.is_empty() {
                console.note("no secrets; add one with `holdfast secret set NAME`");
            }
            console.show(&list, |_, list| describe(list))
        }
        SecretCommand::Remove { name, of } => {
            let done: Applied = client
                .command(Method::DELETE, &of.path(Some(&name))?, &serde_json::json!({}))
                .await?
                .body;
            for service in of.services_with(&name, client).await {
                console.note(&format!("warning: service {service} cannot start instances until {name} is set again, or dropped with --remove-secret"));
            }
            console.show(&done, |_, _| format!("secret {name} removed"))
        }
    }
}
