//! `/v1/public`: the price list. It uses only this node's state, and names no tenant, node or zone.

use axum::Json;
use axum::extract::{Request, State};
use holdfast_client::wire::offer::GpuOffer;
use holdfast_proto::customer::sign_up::SignUpMode;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::Plan;
use holdfast_storage::machine::State as Machine;

use super::catalog::{self, Share};
use super::wire::{CommitmentPrice, PublicModel, PublicPage};
use crate::auth::{self, AuthPolicy, Caller, cookie};
use crate::{Api, offer, read};

/// Anonymous callers learn whether a node's worth of GPUs is free, but not the fleet's size or utilization.
const FREE_SHOWN_MAX: u32 = 8;

/// Returns the operator's name, who may sign up, and each GPU model's prices and availability.
///
/// Prices are included if the operator has made them public, or the request has a valid token.
#[utoipa::path(get, path = "/v1/public", tag = "about",
    responses((status = 200, description = "The storefront", body = PublicPage)))]
pub(crate) async fn show(State(api): State<Api>, request: Request) -> Json<PublicPage> {
    let reading = read::stale(&api);
    let state = &reading.state;
    let (caller, policy) = (caller(&api, state, request), state.current_policy());
    let settings = state.storefront().cloned().unwrap_or_default();
    let (has_prices, is_open) = (
        settings.public_prices || caller.is_some(),
        settings.sign_up != SignUpMode::Off,
    );
    let branding = super::branding::view(state);
    let mut page = PublicPage {
        logo_url: branding.logo_url,
        headline: branding.headline,
        help_url: branding.help_url,
        name: settings.name,
        terms_url: settings.terms_url,
        support: settings.support,
        sign_up: settings.sign_up,
        currency: (has_prices || is_open).then(|| state.currency(state.cluster.tariff).to_owned()),
        trial_credit_micros: policy.trial_credit_micros.filter(|_| is_open),
        client: api.client.download(),
        ..PublicPage::default()
    };
    if !has_prices {
        return Json(page);
    }
    let tenant = caller.as_ref().and_then(|caller| caller.tenant.as_ref());
    page.tax_name.clone_from(&policy.tax_name);
    page.tax_ppm = tenant.map_or(policy.tax_ppm, |tenant| policy.tax_of(tenant));
    page.tax_included = policy.tax_included && page.tax_ppm > 0;
    page.storage_micros_per_gb_month = policy.storage_micros_per_gb_month;
    for (mut offer, share) in catalog::models(&api, &reading).await {
        if caller.is_none() {
            offer.free = offer.free.min(FREE_SHOWN_MAX);
        }
        page.models.push(priced(state, tenant, &offer, &share));
    }
    page.models
        .retain(|model| model.reserved_micros.or(model.spot_micros).is_some());
    Json(page)
}

/// Treats an invalid token as anonymous, because browsers with expired sessions also load this page.
fn caller(api: &Api, state: &Machine, mut request: Request) -> Option<Caller> {
    cookie::copy_to_bearer(api, &mut request).ok()?;
    let caller = auth::verify(
        state,
        &auth::bearer_token(request.headers()).ok()?,
        auth::token_time(api),
    )
    .ok()?;
    caller.check(AuthPolicy::Reads).is_ok().then_some(caller)
}

fn priced(state: &Machine, tenant: Option<&TenantId>, gpu: &GpuOffer, share: &Share) -> PublicModel {
    let net = |micros| offer::discounted(state, tenant, micros);
    let price = |plan| state.price(state.cluster.tariff, &gpu.model, plan).map(net);
    let commitments = state.current_policy().commitments.iter().filter_map(|term| {
        let (months, micros) = (term.months, net(state.commitment_price(&gpu.model, term.months)?));
        Some(CommitmentPrice { months, micros })
    });
    PublicModel {
        model: gpu.model.clone(),
        memory_mib: gpu.memory_mib,
        cpu_milli: share.cpu_milli,
        host_memory_mib: share.memory_mib,
        disk_bytes: share.disk_bytes,
        simulated: gpu.simulated,
        free: gpu.free,
        on_demand_micros: price(Plan::OnDemand),
        spot_micros: price(Plan::Spot),
        reserved_micros: price(Plan::Reserved).or_else(|| price(Plan::OnDemand)),
        commitments: commitments.collect(),
    }
}
