//! Whether a request names its plan. One that does not uses its tenant's commitments.

use axum::extract::{FromRequest, Request};
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::fields::Fields;
use holdfast_proto::lease::Plan;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::state::State as Machine;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::alias::{NamesModels, Resolved};
use crate::problem::Failure;
use crate::{Api, body};

/// A JSON body with its models resolved, and whether its lease request has a `plan`.
pub(crate) struct Planned<T>(pub T, pub bool);

/// The released request types give an absent plan a default, so its presence is read separately.
#[derive(Deserialize)]
struct Presence {
    plan: Option<IgnoredAny>,
    instance: Option<Box<Presence>>,
}

impl<T: DeserializeOwned + NamesModels> FromRequest<Api> for Planned<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, api: &Api) -> Result<Self, Failure> {
        let bytes = body::read(api, request).await?;
        let Resolved(parsed) = Resolved::new(api, body::parse(&bytes)?);
        let Presence { plan, instance } = body::parse(&bytes)?;
        Ok(Self(parsed, plan.or_else(|| instance?.plan).is_some()))
    }
}

/// Returns the field that keeps a lease off its tenant's commitments, if it `declines` them and could use one.
pub(crate) fn fields(state: &Machine, order: &LeaseOrder, declines: bool) -> Fields {
    let could_use = order.plan == Plan::OnDemand && order.reservation.is_none() && order.devices > 0;
    let mut fields = Fields::default();
    fields.on_demand = (declines && could_use && state.cluster.level >= RELEASE_0_4).then_some(true);
    fields
}
