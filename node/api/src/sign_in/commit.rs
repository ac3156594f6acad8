//! Commits a verified person's sign-up and session.

use axum::http::StatusCode;
use holdfast_base::bearer::BearerToken;
use holdfast_client::wire::problem::code;
use holdfast_consensus::Outcome;
use holdfast_proto::billing::policy::Language;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::mail::Contact;
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::SELF_SERVICE;
use holdfast_storage::machine::{Machine, State};

use super::choice::{self, Choice, Intent};
use super::error::SignInError;
use super::identity::Identity;
use crate::Api;
use crate::problem::Failure;
use crate::read::{Reading, fresh};

/// Returns the session's token and its expiry.
pub(super) async fn session(
    api: &Api,
    identity: &Identity,
    intent: &Intent,
    length: Span,
) -> Result<(BearerToken, Timestamp), Failure> {
    let parts = api.parts();
    let mut reading = fresh(api).await.map_err(|_| SignInError::NoQuorum)?;
    let language = match intent.language.as_str() {
        "zh" => Language::Zh,
        "en" => Language::En,
        _ => reading.state.current_policy().language.unwrap_or_default(),
    };
    let contact = Contact {
        email: identity.email.clone(),
        language,
    };
    if choice::must_apply(&reading.state, identity, intent) {
        let action = CustomerAction::SignUp(
            choice::applicant(&reading.state, identity),
            identity.application(parts.entropy.as_ref()),
            contact.clone(),
        );
        propose(api, &reading, Setting::Customer(action.into())).await?;
        reading = fresh(api).await.map_err(|_| SignInError::NoQuorum)?;
    }
    let choice = choice::choose(&reading.state, identity, intent).inspect_err(SignInError::log)?;
    let is_mapped = matches!(choice, Choice::Rule(_));
    let (person, role, tenant, project) = match choice {
        Choice::Rule(rule) => {
            let person = choice::user_under(rule, &reading.state, identity);
            (person, rule.role, rule.tenant.clone(), rule.project.clone())
        }
        Choice::Seat(seat) => (
            seat.user.to_owned(),
            seat.invited_role(),
            Some(seat.tenant.clone()),
            None,
        ),
        Choice::Successor(seat, name) => (name, seat.invited_role(), Some(seat.tenant.clone()), None),
    };
    let bearer = BearerToken::generate(parts.entropy.as_ref());
    // The leader enforces the maximum session length with its own clock.
    let expires = Timestamp(parts.clock.wall_ms()).min(reading.now).plus(length);
    let token = AccessToken {
        token: bearer.id,
        secret: bearer.digest(),
        role,
        tenant,
        project,
        note: "single sign-on".to_owned(),
        expires: Some(expires),
    };
    let setting = match role == Role::Member || (role == Role::Tenant && reading.state.cluster.level >= SELF_SERVICE) {
        true => Setting::Customer(Box::new(CustomerAction::Enter {
            token,
            person,
            is_mapped,
            contact,
            subject: Some(identity.account()),
        })),
        false => Setting::SignIn { token, person },
    };
    propose(api, &reading, setting).await?;
    Ok((bearer, expires))
}

pub(super) fn require_version(state: &State, needed: u32) -> Result<(), Failure> {
    let version = state.cluster.level;
    if version < needed {
        let detail = format!(
            "single sign-on requires cluster version {needed}, but the cluster is at {version}; upgrade every node first"
        );
        return Err(Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail));
    }
    Ok(())
}

/// Dry-runs the command first, so that outsiders cannot fill the log with rejected attempts.
async fn propose(api: &Api, reading: &Reading, setting: Setting) -> Result<(), Failure> {
    let (parts, command) = (
        api.parts(),
        Command::Set {
            setting: setting.into(),
        },
    );
    // A command's `level` is the cluster version that it requires.
    require_version(&reading.state, command.level())?;
    let (mut state, mut dry_run) = (State::clone(&reading.state), by_node(parts.node, command.clone()));
    // Use the current time: the sign-up rate limit depends on it, and an idle cluster's last log entry is old.
    (state.applied.stamp, dry_run.stamp) = (reading.now, reading.now);
    if let Err(rejection) = Machine::new(state)
        .apply_without_response(reading.state.applied.index + 1, &dry_run)
        .outcome
    {
        return Err(Failure::rejected(rejection, None));
    }
    let proposal = parts.propose.propose(by_node(parts.node, command));
    match tokio::time::timeout(parts.limits.propose_timeout, proposal).await {
        Ok(Outcome::Applied { .. }) => Ok(()),
        Ok(Outcome::Refused { rejection, index }) => Err(Failure::rejected(rejection, Some(index))),
        // The authorization code has been consumed, so a retry cannot succeed.
        Ok(Outcome::Unknown { .. }) | Err(_) => Err(SignInError::NoQuorum.into()),
    }
}
