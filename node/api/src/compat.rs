//! Handlers with their signatures of release 5746a61, which `holdfast_node::api` exports. Each calls the current handler.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::TariffView;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::reservation::ReservationOrder;
use holdfast_client::wire::token::{LimitsOrder, TokenOrder, TokenRequest};

use crate::auth::Caller;
use crate::body::{Named, Posted};
use crate::order::alias::Resolved;
use crate::problem::Failure;
use crate::read::Reading;
use crate::subscription::Order;
use crate::{Api, cluster, lease, preview, quote, reservation, tenant, token, webhook};

/// Calls [`lease::create`].
pub async fn create_lease(
    api: State<Api>,
    caller: Caller,
    request: Named,
    Posted(order): Posted<LeaseOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    lease::create(api, caller, request, order).await
}

/// Calls [`quote::quote`].
pub async fn quote_lease(
    api: State<Api>,
    caller: Caller,
    Posted(order): Posted<LeaseOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    quote::quote(api, caller, order).await
}

/// Calls [`preview::preview`].
pub async fn preview_lease(
    api: State<Api>,
    caller: Caller,
    reading: Reading,
    Posted(order): Posted<LeaseOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    preview::preview(api, caller, reading, order).await
}

/// Calls [`reservation::create`].
pub async fn create_reservation(
    api: State<Api>,
    caller: Caller,
    request: Named,
    Posted(order): Posted<ReservationOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    reservation::create(api, caller, request, order).await
}

/// Calls [`reservation::quote`].
pub async fn quote_reservation(
    api: State<Api>,
    caller: Caller,
    Posted(order): Posted<ReservationOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    reservation::quote(api, caller, order).await
}

/// Calls [`cluster::set_tariff`].
pub async fn set_tariff(
    api: State<Api>,
    caller: Caller,
    request: Named,
    Posted(order): Posted<TariffView>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    cluster::set_tariff(api, caller, request, order).await
}

/// Calls [`tenant::limit`].
pub async fn limit_tenant(
    api: State<Api>,
    caller: Caller,
    request: Named,
    name: Path<String>,
    Posted(order): Posted<LimitsOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    tenant::limit(api, caller, request, name, order).await
}

/// Calls [`token::create`]. A join token admits one node.
pub async fn create_token(
    api: State<Api>,
    caller: Caller,
    request: Named,
    Posted(order): Posted<TokenOrder>,
) -> Result<Response, Failure> {
    token::create(api, caller, request, Posted(TokenRequest { order, uses: None })).await
}

/// Returns the status without the part that only operators may read, because the caller is unknown.
pub async fn cluster_status(State(api): State<Api>, reading: Reading) -> Result<Response, Failure> {
    Ok(reading.answer(&cluster::public_status(&api, &reading.state).await))
}

/// Calls [`webhook::rotate`] without an overlap: callers of this signature rely on the old secret ending at once.
pub async fn rotate_webhook(order: Order) -> Result<Response, Failure> {
    webhook::rotate(Query(webhook::Rotation { overlap_ms: Some(0) }), order).await
}
