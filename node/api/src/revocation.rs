//! Ends open streams when their token is revoked or expires, when sharing ends, or when their tenant is suspended.

use std::time::Duration;

use axum::extract::{RawPathParams, Request};
use holdfast_proto::billing::account::Status;
use holdfast_proto::fields::Entity;
use holdfast_proto::tenant::Role;
use holdfast_proto::volume::VolumeName;
use holdfast_storage::machine::State;

use crate::Api;
use crate::auth::{Caller, remaining_validity, token_time};
use crate::volume::kind_in;

/// How often an idle stream checks its token. Waking every stream for every commit would cost more.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What a request's access depends on, beside its token.
#[derive(Clone, Default)]
pub(crate) struct Subject {
    /// The lease or volume that a member accesses. The request is aborted once that is no longer shared.
    entity: Option<Entity>,
    /// Its tenant was active when it began. A suspended tenant can still fetch its files.
    was_active: bool,
}

fn is_active(state: &State, caller: &Caller) -> bool {
    let tenant = caller.tenant.as_ref().filter(|_| caller.role != Role::Operator);
    tenant.is_none_or(|tenant| state.books.account(tenant).status == Status::Active)
}

impl Subject {
    /// The subject of a request that only an active tenant may make.
    pub(crate) const ACTIVE: Self = Self {
        entity: None,
        was_active: true,
    };

    pub(crate) fn of(request: &Request) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    pub(crate) fn parse(api: &Api, request: &Request, parameters: &RawPathParams) -> Self {
        let caller = request.extensions().get::<Caller>();
        let entity = |member: &Caller| match parameters.iter().next()? {
            ("lease", id) => Some(Entity::Lease(id.parse().ok()?)),
            (_, name) => {
                let kind = kind_in(request.uri().path())?;
                Some(Entity::Volume(VolumeName::new(
                    member.tenant.as_ref()?,
                    kind,
                    &name.parse().ok()?,
                )))
            }
        };
        Self {
            entity: caller.filter(|caller| caller.is_member()).and_then(entity),
            was_active: caller.is_some_and(|caller| is_active(&api.parts().committed.state(), caller)),
        }
    }
}

pub(crate) const UNSHARED: &str = "it is no longer shared with you";

pub(crate) fn check(api: &Api, caller: &Caller, subject: &Subject) -> Result<(), &'static str> {
    let state = api.parts().committed.state();
    remaining_validity(&state, caller, token_time(api)).ok_or("the token was revoked or has expired")?;
    match &subject.entity {
        _ if subject.was_active && !is_active(&state, caller) => Err("the tenant was suspended or closed"),
        // An import may be about to create the volume.
        Some(Entity::Volume(name)) if state.volume(name).is_err() => Ok(()),
        Some(entity) if !caller.is_admitted(&state, entity) => Err(UNSHARED),
        _ => Ok(()),
    }
}

/// Completes with the reason when the caller's token becomes invalid or loses access to the subject.
pub(crate) async fn ended(api: &Api, caller: &Caller, subject: &Subject) -> &'static str {
    loop {
        match check(api, caller, subject) {
            Ok(()) => tokio::time::sleep(CHECK_INTERVAL).await,
            Err(reason) => return reason,
        }
    }
}
