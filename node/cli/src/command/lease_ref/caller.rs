//! A name means the caller's own resource. When it can only mean a colleague's, the command says so.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};

use holdfast_client::Client;
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::session::Session;
use holdfast_proto::id::Name;

use super::labelled;
use crate::command::error::CliError;
use crate::command::render::plain;

/// The user that the command's token acts for, if any.
pub(in crate::command) struct Caller(Option<String>);

/// Prints which resource a name was taken for, once. This goes to stderr even with `--json`.
pub(in crate::command) fn report_choice(name: &Name, choice: impl Display) {
    static LAST: Mutex<String> = Mutex::new(String::new());
    let text = plain(&format!("{name} is {choice}"));
    if std::mem::replace(&mut *LAST.lock().unwrap_or_else(PoisonError::into_inner), text.clone()) != text {
        eprintln!("holdfast: {text}");
    }
}

impl Caller {
    pub(in crate::command) async fn of(client: &Client) -> Result<Self, CliError> {
        match client.get::<Session>("/v1/session").await {
            // The first release has no users.
            Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => Ok(Self(None)),
            session => Ok(Self(session?.body.user)),
        }
    }

    pub(in crate::command) fn owns(&self, owner: &Option<String>) -> bool {
        self.0 == *owner
    }

    /// Reports the choice of a resource unless it is the caller's.
    pub(in crate::command) fn chose(&self, name: &Name, what: impl Display, owner: &Option<String>) {
        if !self.owns(owner) {
            let whose = owner.as_deref().unwrap_or("the tenant");
            report_choice(name, format_args!("{what}, which belongs to {whose}"));
        }
    }

    /// Returns the leases that a name can mean: the caller's live ones, the caller's ended ones, and then, unless the
    /// caller `has_other` resources of that name, colleagues' in the same order.
    pub(in crate::command) async fn leases(
        &self,
        name: &Name,
        tenant: Option<&Name>,
        has_other: bool,
        client: &Client,
    ) -> Result<Vec<LeaseView>, CliError> {
        let mut others = Vec::new();
        for ended in [false, true] {
            let all = labelled(name, tenant, ended, client).await?.into_iter();
            let (own, colleagues): (Vec<_>, _) = all.partition(|lease| self.owns(&lease.owner));
            if !own.is_empty() {
                return Ok(own);
            }
            if others.is_empty() && !has_other {
                others = colleagues;
            }
        }
        Ok(others)
    }
}
