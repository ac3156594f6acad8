//! `holdfast sign-up`: lists, approves and rejects the people who have signed up.

use clap::Subcommand;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::storefront::SignUpList;
use holdfast_client::{Client, segment};
use holdfast_proto::customer::sign_up::ApplicationStatus;
use reqwest::Method;
use serde_json::json;

use super::error::CliError;
use super::render;
use super::terminal::Console;

/// Subcommands of `holdfast sign-up`.
#[derive(Debug, Subcommand)]
pub enum SignUpCommand {
    /// List sign-ups, oldest first.
    List {
        /// Only those that wait for approval.
        #[arg(long)]
        pending: bool,
    },
    /// Approve a pending or rejected sign-up, which creates its tenant.
    Approve {
        /// The person, as `list` shows them.
        person: String,
    },
    /// Reject a pending sign-up; the person cannot apply again.
    Reject {
        /// The person, as `list` shows them.
        person: String,
    },
}

impl SignUpCommand {
    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        let (person, verb, result) = match self {
            Self::List { pending } => {
                let mut list: SignUpList = client.get("/v1/sign-ups").await?.body;
                list.sign_ups
                    .retain(|view| !pending || view.status == ApplicationStatus::Pending);
                return console.show(&list, table);
            }
            Self::Approve { person } => (person, "approve", "approved"),
            Self::Reject { person } => (person, "reject", "rejected"),
        };
        let path = format!("/v1/sign-ups/{}/{verb}", segment(&person));
        let done: Applied = client.command(Method::POST, &path, &json!({})).await?.body;
        console.show(&done, |_, _| render::plain(&format!("sign-up of {person} {result}")))
    }
}

fn table(console: &Console<'_>, list: &SignUpList) -> String {
    if list.sign_ups.is_empty() {
        return "no sign-ups".to_owned();
    }
    let rows = list.sign_ups.iter().map(|view| {
        let email = view.email.as_deref().map_or(
            "unverified",
            |email| if email == view.person { "verified" } else { email },
        );
        vec![
            render::plain(&view.person),
            render::plain(email),
            view.tenant.to_string(),
            render::variant_name(&view.status),
            render::timestamp(view.created_ms, &console.zone),
        ]
    });
    render::table(
        console.width,
        &["person", "email", "tenant", "status", "signed up"],
        rows,
    )
}
