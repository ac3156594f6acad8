//! `holdfast email`: shows the outbox, tests the SMTP settings, and sets tenants' contacts.

use clap::Subcommand;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::mail::{ContactOrder, MailStatus, MailTestOrder, MailTested};
use holdfast_client::{Client, segment};
use holdfast_proto::billing::policy::Language;
use holdfast_proto::customer::mail::Contact;
use holdfast_proto::id::Name;
use reqwest::Method;

use super::error::CliError;
use super::render;
use super::terminal::Console;

/// Subcommands of `holdfast email`.
#[derive(Debug, Subcommand)]
pub enum EmailCommand {
    /// Show how many messages wait for delivery, and why.
    Show,
    /// Send a test message with the SMTP settings of the node that gets the request.
    Test {
        /// The recipient.
        #[arg(value_name = "ADDRESS")]
        to: String,
        /// Language of the message: en or zh.
        #[arg(long, value_parser = language, default_value = "en")]
        language: Language,
    },
    /// Show or set the address that gets a tenant's email, beside its administrators.
    Contact {
        /// Tenant name.
        tenant: Name,
        /// The new address, or `none` to remove it.
        #[arg(value_name = "ADDRESS")]
        email: Option<String>,
        /// Language of the tenant's email: en or zh [default: unchanged; initially the language of invoices].
        #[arg(long, value_parser = language, requires = "email")]
        language: Option<Language>,
    },
}

fn language(text: &str) -> Result<Language, &'static str> {
    match text.to_lowercase().split(['-', '_']).next() {
        Some("en" | "english") => Ok(Language::En),
        Some("zh" | "chinese" | "中文") => Ok(Language::Zh),
        _ => Err("expected en or zh"),
    }
}

fn describe(console: &Console<'_>, status: &MailStatus) -> String {
    let mut rows = vec![
        ("email", if status.enabled { "on" } else { "off" }.to_owned()),
        ("queued", status.queued.to_string()),
    ];
    rows.extend(
        status
            .oldest_ms
            .map(|ms| ("oldest", render::timestamp(ms, &console.zone))),
    );
    rows.extend(
        status
            .problem
            .as_deref()
            .map(|problem| ("problem", render::plain(problem))),
    );
    render::fields(&rows)
}

pub(super) async fn email(command: EmailCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    match command {
        EmailCommand::Show => console.show(&client.get::<MailStatus>("/v1/mail").await?.body, describe),
        EmailCommand::Test { to, language } => {
            let request = MailTestOrder { to, language };
            let tested: MailTested = client.command(Method::POST, "/v1/mail/test", &request).await?.body;
            console.show(&tested, |_, tested| {
                render::plain(&format!(
                    "the SMTP server accepted a message from node {} to {}",
                    tested.node, request.to
                ))
            })
        }
        EmailCommand::Contact {
            tenant,
            email,
            language,
        } => {
            let path = format!("/v1/tenants/{}/contact", segment(tenant.as_str()));
            if let Some(email) = email {
                let email = (!email.eq_ignore_ascii_case("none")).then_some(email);
                client
                    .command::<Applied>(Method::PUT, &path, &ContactOrder { email, language })
                    .await?;
            }
            let contact: Contact = client.get(&path).await?.body;
            console.show(&contact, |_, contact| match &contact.email {
                Some(email) => format!("{} ({})", render::plain(email), render::variant_name(&contact.language)),
                None => format!("tenant {tenant} has no contact"),
            })
        }
    }
}
