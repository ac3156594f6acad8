//! Ends open streams when their token is revoked or expires, or when sharing ends.

use std::io;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::{StreamExt, stream};
use holdfast_proto::fields::Entity;
use holdfast_proto::volume::VolumeName;

use crate::Api;
use crate::auth::{Caller, remaining_validity, token_time};
use crate::volume::kind_in;

/// How often an idle stream checks its token. Waking every stream for every commit would cost more.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The lease or volume that a member's request accesses. The request is aborted once the resource is no longer shared.
#[derive(Clone, Default)]
pub(crate) struct Subject(Option<Entity>);

impl Subject {
    pub(crate) fn of(request: &Request) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    fn parse(request: &Request, parameters: &RawPathParams) -> Option<Self> {
        let member = request
            .extensions()
            .get::<Caller>()
            .filter(|caller| caller.is_member())?;
        Some(Self(Some(match parameters.iter().next()? {
            ("lease", id) => Entity::Lease(id.parse().ok()?),
            (_, name) => {
                let kind = kind_in(request.uri().path())?;
                Entity::Volume(VolumeName::new(member.tenant.as_ref()?, kind, &name.parse().ok()?))
            }
        })))
    }
}

pub(crate) const UNSHARED: &str = "it is no longer shared with you";

fn check(api: &Api, caller: &Caller, subject: &Subject) -> Result<(), &'static str> {
    let state = api.parts().committed.state();
    remaining_validity(&state, caller, token_time(api)).ok_or("the token was revoked or has expired")?;
    match &subject.0 {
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

/// Aborts a streamed response, such as logs or a download, when the caller loses access. A clean end would look like a
/// complete response.
pub(crate) async fn guard(State(api): State<Api>, path: RawPathParams, mut request: Request, next: Next) -> Response {
    let subject = Subject::parse(&request, &path).unwrap_or_default();
    request.extensions_mut().insert(subject.clone());
    // An event stream ends by itself, with a final message that gives the reason.
    let is_events = request.uri().path() == "/v1/events";
    let caller = request.extensions().get::<Caller>().filter(|_| !is_events).cloned();
    let response = next.run(request).await;
    let Some(caller) = caller.filter(|_| response.body().size_hint().exact().is_none()) else {
        return response;
    };
    response.map(|body| {
        let state = (body.into_data_stream(), api, caller, subject);
        Body::from_stream(stream::try_unfold(
            state,
            |(mut data, api, caller, subject)| async move {
                let next = tokio::select! {
                    biased;
                    next = data.next() => Ok(next),
                    reason = ended(&api, &caller, &subject) => Err(reason),
                };
                let denied = |reason| axum::Error::new(io::Error::other(reason));
                let Some(bytes) = next.map_err(denied)? else {
                    return Ok(None);
                };
                check(&api, &caller, &subject).map_err(denied)?;
                Ok::<_, axum::Error>(Some((bytes?, (data, api, caller, subject))))
            },
        ))
    })
}
