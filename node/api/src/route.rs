//! The route table, from which the router and the OpenAPI document are built.
//!
//! Each route takes its path and method from its OpenAPI annotation, so none can be undocumented. Each also declares
//! the permission that it requires.

mod constraints;
mod members;
pub mod openapi;
mod parameter;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::routing::{MethodFilter, MethodRouter, on};
use holdfast_client::wire::problem::code;
use utoipa::__dev::SchemaReferences;
use utoipa::Path;
use utoipa::openapi::path::{HttpMethod, Operation};
use utoipa::openapi::{RefOr, Schema};

use self::parameter::Parameters;
use crate::array::task;
use crate::auth::{AuthPolicy, require};
use crate::list::table::List;
use crate::member;
use crate::payment::{self, auto_top_up, stripe, top_up};
use crate::problem::{self, Failure};
use crate::report::endpoint as report;
use crate::rerun;
use crate::ssh;
use crate::volume_files::{self, mirror};
use crate::workspace::{self, lifecycle};
use crate::{
    Api, backup, bill, checkpoint, cluster, drain, drill, event, gpu, gzip, health, join, lease, log, metrics,
    middleware, node, preview, queue, quote, reservation, schema, state, subscription, tenant, token, webhook,
};
use crate::{account, connect, files, image, list, pricing, secret, session, sign_in, storage, upload};
use crate::{audit, clock, fleet, gpu_hours, offer, recipe, replica, service, telemetry};
use crate::{profile, storefront, support};

/// One endpoint.
pub struct Route {
    /// Path pattern, with `{name}` placeholders.
    pub path: String,
    /// HTTP method.
    pub method: HttpMethod,
    /// Required permission.
    pub needs: AuthPolicy,
    /// OpenAPI operation.
    pub operation: Operation,
    /// Schemas that the operation references.
    pub schemas: Vec<(String, RefOr<Schema>)>,
    serve: MethodRouter<Api>,
}

impl Route {
    fn list(&self) -> Option<&'static List> {
        list::table::find(&self.path).filter(|_| self.method == HttpMethod::Get)
    }
}

/// Returns all routes.
pub fn table() -> Vec<Route> {
    cluster_routes()
        .into_iter()
        .chain(reservation_routes())
        .chain(job_routes())
        .chain(array_routes())
        .chain(report_routes())
        .chain(account_routes())
        .chain(payment_routes())
        .chain(pricing_routes())
        .chain(sign_in_routes())
        .chain(storefront_routes())
        .chain(monitoring_routes())
        .chain(service_routes())
        .chain(workspace_routes())
        .chain(member_routes())
        .collect()
}

#[rustfmt::skip]
fn workspace_routes() -> Vec<Route> {
    let mut routes = vec![
        route::<lifecycle::__path_create, _, _>(AuthPolicy::Leases, lifecycle::create),
        route::<lifecycle::__path_start, _, _>(AuthPolicy::Leases, lifecycle::start),
        route::<lifecycle::__path_stop, _, _>(AuthPolicy::Leases, lifecycle::stop),
        route::<workspace::__path_rename, _, _>(AuthPolicy::Leases, workspace::rename),
        route::<workspace::__path_fork, _, _>(AuthPolicy::Leases, workspace::fork),
        route::<workspace::__path_save_image, _, _>(AuthPolicy::Leases, workspace::save_image),
        route::<workspace::__path_create_volume, _, _>(AuthPolicy::Leases, workspace::create_volume),
        route::<workspace::__path_list, _, _>(AuthPolicy::Reads, workspace::list),
        route::<workspace::__path_list_volumes, _, _>(AuthPolicy::Reads, workspace::list_volumes),
        route::<workspace::__path_list_images, _, _>(AuthPolicy::Reads, workspace::list_images),
    ];
    for collection in ["workspaces", "volumes", "saved-images"] {
        let mut shared = vec![
            route::<workspace::__path_show, _, _>(AuthPolicy::Reads, workspace::show),
            route::<workspace::__path_delete, _, _>(AuthPolicy::Leases, workspace::delete),
        ];
        if collection != "saved-images" {
            shared.extend([
                route::<workspace::__path_snapshots, _, _>(AuthPolicy::Reads, workspace::snapshots),
                route::<workspace::__path_take_snapshot, _, _>(AuthPolicy::Leases, workspace::take_snapshot),
                route::<workspace::__path_delete_snapshots, _, _>(AuthPolicy::Leases, workspace::delete_snapshots),
                route::<workspace::__path_delete_snapshot, _, _>(AuthPolicy::Leases, workspace::delete_snapshot),
                route::<workspace::__path_restore, _, _>(AuthPolicy::Leases, workspace::restore),
                route::<volume_files::__path_download, _, _>(AuthPolicy::Leases, volume_files::download),
                route::<volume_files::__path_import, _, _>(AuthPolicy::Leases, volume_files::import),
                route::<mirror::__path_set, _, _>(AuthPolicy::Leases, mirror::set),
                route::<mirror::__path_check, _, _>(AuthPolicy::Leases, mirror::check),
            ]);
        }
        routes.extend(shared.into_iter().map(|route| Route { path: route.path.replace("workspaces", collection), ..route }));
    }
    routes
}

#[rustfmt::skip]
fn array_routes() -> Vec<Route> {
    vec![
        route::<task::__path_list, _, _>(AuthPolicy::Reads, task::list),
        route::<task::__path_show, _, _>(AuthPolicy::Reads, task::show),
        route::<task::__path_release, _, _>(AuthPolicy::Leases, task::release),
        route::<task::__path_release_range, _, _>(AuthPolicy::Leases, task::release_range),
        route::<rerun::__path_create, _, _>(AuthPolicy::Leases, rerun::create),
        route::<rerun::__path_quote, _, _>(AuthPolicy::Leases, rerun::quote),
    ]
}

#[rustfmt::skip]
fn member_routes() -> Vec<Route> {
    vec![
        route::<member::__path_list, _, _>(AuthPolicy::Reads, member::list),
        route::<member::__path_set, _, _>(AuthPolicy::Leases, member::set),
        route::<member::__path_remove, _, _>(AuthPolicy::Leases, member::remove),
        route::<member::__path_create_token, _, _>(AuthPolicy::Leases, member::create_token),
        route::<member::holdings::__path_list, _, _>(AuthPolicy::Reads, member::holdings::list),
        route::<member::holdings::__path_transfer, _, _>(AuthPolicy::Leases, member::holdings::transfer),
        route::<member::__path_share, _, _>(AuthPolicy::Leases, member::share),
    ]
}

#[rustfmt::skip]
fn service_routes() -> Vec<Route> {
    vec![
        route::<service::__path_create, _, _>(AuthPolicy::Leases, service::create),
        route::<service::__path_list, _, _>(AuthPolicy::Reads, service::list),
        route::<service::__path_show, _, _>(AuthPolicy::Reads, service::show),
        route::<service::__path_update, _, _>(AuthPolicy::Leases, service::update),
        route::<service::__path_rollback, _, _>(AuthPolicy::Leases, service::rollback),
        route::<service::__path_delete, _, _>(AuthPolicy::Leases, service::delete),
        route::<crate::link::__path_service_ticket, _, _>(AuthPolicy::Leases, crate::link::service_ticket),
        route::<service::__path_create_key, _, _>(AuthPolicy::Leases, service::create_key),
        route::<service::__path_revoke_key, _, _>(AuthPolicy::Leases, service::revoke_key),
    ]
}

#[rustfmt::skip]
fn sign_in_routes() -> Vec<Route> {
    vec![
        route::<session::__path_show, _, _>(AuthPolicy::AnyToken, session::show),
        route::<session::__path_create, _, _>(AuthPolicy::AnyToken, session::create),
        route::<session::__path_remove, _, _>(AuthPolicy::Nothing, session::remove),
        route::<sign_in::__path_methods, _, _>(AuthPolicy::Nothing, sign_in::methods),
        route::<sign_in::__path_start, _, _>(AuthPolicy::Nothing, sign_in::start),
        route::<sign_in::__path_callback, _, _>(AuthPolicy::Nothing, sign_in::callback),
        route::<sign_in::__path_start_device, _, _>(AuthPolicy::Nothing, sign_in::start_device),
        route::<sign_in::__path_poll_device, _, _>(AuthPolicy::Nothing, sign_in::poll_device),
    ]
}

#[rustfmt::skip]
fn storefront_routes() -> Vec<Route> {
    vec![
        route::<storefront::public::__path_show, _, _>(AuthPolicy::Nothing, storefront::public::show),
        route::<storefront::__path_show, _, _>(AuthPolicy::Operator, storefront::show),
        route::<storefront::__path_set, _, _>(AuthPolicy::Operator, storefront::set),
        route::<storefront::branding::__path_logo, _, _>(AuthPolicy::Nothing, storefront::branding::logo),
        route::<storefront::branding::__path_show, _, _>(AuthPolicy::Operator, storefront::branding::show),
        route::<storefront::branding::__path_set, _, _>(AuthPolicy::Operator, storefront::branding::set),
        route::<storefront::contact::__path_list, _, _>(AuthPolicy::Operator, storefront::contact::list),
        route::<storefront::__path_sign_ups, _, _>(AuthPolicy::Operator, storefront::sign_ups),
        route::<storefront::__path_approve, _, _>(AuthPolicy::Operator, storefront::approve),
        route::<storefront::__path_reject, _, _>(AuthPolicy::Operator, storefront::reject),
        route::<profile::__path_show, _, _>(AuthPolicy::AnyToken, profile::show),
        route::<profile::__path_set, _, _>(AuthPolicy::AnyToken, profile::set),
    ]
}

/// Offers, fleet health, telemetry, Raft status and the audit log.
#[rustfmt::skip]
fn monitoring_routes() -> Vec<Route> {
    vec![
        route::<offer::__path_list, _, _>(AuthPolicy::Reads, offer::list),
        route::<recipe::__path_list, _, _>(AuthPolicy::Reads, recipe::list),
        route::<fleet::__path_health, _, _>(AuthPolicy::Fleet, fleet::health),
        route::<fleet::__path_set_policy, _, _>(AuthPolicy::Operator, fleet::set_policy),
        route::<fleet::__path_maintenance, _, _>(AuthPolicy::Fleet, fleet::maintenance),
        route::<fleet::__path_start, _, _>(AuthPolicy::Operator, fleet::start),
        route::<fleet::__path_stop, _, _>(AuthPolicy::Operator, fleet::stop),
        route::<gpu_hours::__path_utilization, _, _>(AuthPolicy::Fleet, gpu_hours::utilization),
        route::<telemetry::__path_latest, _, _>(AuthPolicy::Reads, telemetry::latest),
        route::<telemetry::series::__path_of_gpu, _, _>(AuthPolicy::Reads, telemetry::series::of_gpu),
        route::<telemetry::series::__path_of_lease, _, _>(AuthPolicy::Reads, telemetry::series::of_lease),
        route::<replica::__path_list, _, _>(AuthPolicy::Reads, replica::list),
        route::<support::__path_bundle, _, _>(AuthPolicy::Operator, support::bundle),
        route::<audit::__path_recent, _, _>(AuthPolicy::AnyToken, audit::recent),
        route::<audit::__path_audit, _, _>(AuthPolicy::Operator, audit::audit),
    ]
}

/// Invoices, usage and availability.
#[rustfmt::skip]
fn report_routes() -> Vec<Route> {
    vec![
        route::<report::__path_invoices, _, _>(AuthPolicy::Reads, report::invoices),
        route::<report::__path_invoice, _, _>(AuthPolicy::Reads, report::invoice),
        route::<report::__path_usage, _, _>(AuthPolicy::Reads, report::usage),
        route::<report::__path_sla, _, _>(AuthPolicy::Reads, report::sla),
    ]
}

#[rustfmt::skip]
fn account_routes() -> Vec<Route> {
    vec![
        route::<account::__path_list, _, _>(AuthPolicy::Reads, account::list),
        route::<account::__path_show, _, _>(AuthPolicy::Reads, account::show),
        route::<account::__path_set_status, _, _>(AuthPolicy::Operator, account::set_status),
        route::<account::__path_set_limit, _, _>(AuthPolicy::Operator, account::set_limit),
        route::<account::__path_remove_limit, _, _>(AuthPolicy::Operator, account::remove_limit),
        route::<account::__path_set_budget, _, _>(AuthPolicy::Leases, account::set_budget),
        route::<account::__path_remove_budget, _, _>(AuthPolicy::Leases, account::remove_budget),
        route::<account::__path_set_address, _, _>(AuthPolicy::Leases, account::set_address),
        route::<crate::mail::__path_show, _, _>(AuthPolicy::Operator, crate::mail::show),
        route::<crate::mail::__path_test, _, _>(AuthPolicy::Operator, crate::mail::test),
        route::<crate::mail::__path_contact, _, _>(AuthPolicy::Operator, crate::mail::contact),
        route::<crate::mail::__path_set_contact, _, _>(AuthPolicy::Operator, crate::mail::set_contact),
        route::<account::transaction::__path_post, _, _>(AuthPolicy::Operator, account::transaction::post),
    ]
}

/// Top-ups and payments. A payment provider's callbacks are authenticated by signature, not by token.
#[rustfmt::skip]
fn payment_routes() -> Vec<Route> {
    vec![
        route::<top_up::__path_methods, _, _>(AuthPolicy::Reads, top_up::methods),
        route::<top_up::__path_create, _, _>(AuthPolicy::Leases, top_up::create),
        route::<auto_top_up::__path_show, _, _>(AuthPolicy::Reads, auto_top_up::show),
        route::<account::auto_top_up::__path_turn_off, _, _>(AuthPolicy::Leases, account::auto_top_up::turn_off),
        route::<payment::list::__path_list, _, _>(AuthPolicy::Reads, payment::list::list),
        route::<stripe::webhook::__path_receive, _, _>(AuthPolicy::Nothing, stripe::webhook::receive),
        route::<payment::callback::__path_receive, _, _>(AuthPolicy::Nothing, payment::callback::receive),
    ]
}

/// The whole tariff, and the comparison of plans.
#[rustfmt::skip]
fn pricing_routes() -> Vec<Route> {
    vec![
        route::<pricing::__path_show, _, _>(AuthPolicy::AnyToken, pricing::show),
        route::<pricing::__path_set, _, _>(AuthPolicy::Operator, pricing::set),
        route::<pricing::__path_cancel, _, _>(AuthPolicy::Operator, pricing::cancel),
        route::<quote::compare::__path_compare, _, _>(AuthPolicy::Reads, quote::compare::compare),
    ]
}

/// Access to workloads, uploads, secrets and images.
#[rustfmt::skip]
fn job_routes() -> Vec<Route> {
    vec![
        route::<connect::__path_connect, _, _>(AuthPolicy::Leases, connect::connect),
        route::<files::__path_download, _, _>(AuthPolicy::Leases, files::download),
        route::<upload::__path_stage, _, _>(AuthPolicy::Leases, upload::stage),
        route::<upload::__path_chunks, _, _>(AuthPolicy::Leases, upload::chunks),
        route::<storage::__path_show, _, _>(AuthPolicy::Leases, storage::show),
        route::<storage::__path_delete_lease, _, _>(AuthPolicy::Leases, storage::delete_lease),
        route::<storage::__path_delete_files, _, _>(AuthPolicy::Leases, storage::delete_files),
        route::<ssh::__path_show, _, _>(AuthPolicy::Reads, ssh::show),
        route::<ssh::__path_list, _, _>(AuthPolicy::Leases, ssh::list),
        route::<ssh::__path_add, _, _>(AuthPolicy::Leases, ssh::add),
        route::<ssh::__path_remove, _, _>(AuthPolicy::Leases, ssh::remove),
        route::<secret::__path_list, _, _>(AuthPolicy::Leases, secret::list),
        route::<secret::__path_set, _, _>(AuthPolicy::Leases, secret::set),
        route::<secret::__path_remove, _, _>(AuthPolicy::Leases, secret::remove),
        route::<crate::link::__path_list, _, _>(AuthPolicy::Reads, crate::link::list),
        route::<crate::link::__path_ticket, _, _>(AuthPolicy::Leases, crate::link::ticket),
        route::<crate::slurm::__path_site, _, _>(AuthPolicy::Reads, crate::slurm::site),
        route::<crate::slurm::__path_jobs, _, _>(AuthPolicy::Reads, crate::slurm::jobs),
        route::<crate::slurm::__path_set_partition, _, _>(AuthPolicy::Operator, crate::slurm::set_partition),
        route::<crate::slurm::__path_delete_partition, _, _>(AuthPolicy::Operator, crate::slurm::delete_partition),
        route::<crate::topology::__path_show, _, _>(AuthPolicy::Reads, crate::topology::show),
        route::<crate::topology::__path_set, _, _>(AuthPolicy::Operator, crate::topology::set),
        route::<crate::shared_root::__path_list, _, _>(AuthPolicy::Operator, crate::shared_root::list),
        route::<crate::shared_root::__path_set, _, _>(AuthPolicy::Operator, crate::shared_root::set),
        route::<crate::shared_root::__path_delete, _, _>(AuthPolicy::Operator, crate::shared_root::delete),
        route::<crate::template::__path_list, _, _>(AuthPolicy::Reads, crate::template::list),
        route::<crate::template::__path_show, _, _>(AuthPolicy::Reads, crate::template::show),
        route::<crate::template::__path_set, _, _>(AuthPolicy::Operator, crate::template::set),
        route::<crate::template::__path_delete, _, _>(AuthPolicy::Operator, crate::template::delete),
        route::<image::__path_list, _, _>(AuthPolicy::Reads, image::list),
        route::<image::__path_set, _, _>(AuthPolicy::Operator, image::set),
    ]
}

#[rustfmt::skip]
fn reservation_routes() -> Vec<Route> {
    vec![
        route::<reservation::__path_create, _, _>(AuthPolicy::Leases, reservation::create),
        route::<reservation::__path_quote, _, _>(AuthPolicy::Leases, reservation::quote),
        route::<reservation::__path_list, _, _>(AuthPolicy::Reads, reservation::list),
        route::<reservation::__path_cancel, _, _>(AuthPolicy::Leases, reservation::cancel),
        route::<reservation::__path_waive, _, _>(AuthPolicy::Operator, reservation::waive),
    ]
}

#[rustfmt::skip]
fn cluster_routes() -> Vec<Route> {
    vec![
        route::<lease::__path_create, _, _>(AuthPolicy::Leases, lease::create_with_options),
        route::<lease::__path_list, _, _>(AuthPolicy::Reads, lease::list),
        route::<lease::__path_show, _, _>(AuthPolicy::Reads, lease::show),
        route::<lease::__path_release, _, _>(AuthPolicy::Leases, lease::release),
        route::<lease::__path_renew, _, _>(AuthPolicy::Leases, lease::renew),
        route::<quote::renewal::__path_quote, _, _>(AuthPolicy::Leases, quote::renewal::quote),
        route::<lease::__path_resize, _, _>(AuthPolicy::Leases, lease::resize),
        route::<lease::__path_migrate, _, _>(AuthPolicy::Leases, lease::migrate),
        route::<checkpoint::__path_list, _, _>(AuthPolicy::Reads, checkpoint::list),
        route::<checkpoint::__path_download, _, _>(AuthPolicy::Leases, checkpoint::download),
        route::<checkpoint::__path_delete, _, _>(AuthPolicy::Leases, checkpoint::delete),
        route::<checkpoint::__path_transfers, _, _>(AuthPolicy::Reads, checkpoint::transfers),
        route::<lease::__path_history, _, _>(AuthPolicy::Reads, lease::history),
        route::<log::__path_logs, _, _>(AuthPolicy::Reads, log::logs),
        route::<bill::__path_bill, _, _>(AuthPolicy::Reads, bill::bill),
        route::<queue::__path_page, _, _>(AuthPolicy::Reads, queue::page),
        route::<quote::__path_quote, _, _>(AuthPolicy::Leases, quote::quote_with_options),
        route::<preview::__path_preview, _, _>(AuthPolicy::Leases, preview::preview_with_options),
        route::<preview::__path_of_lease, _, _>(AuthPolicy::Reads, preview::of_lease),
        route::<node::__path_list, _, _>(AuthPolicy::Reads, node::list),
        route::<node::__path_cordon, _, _>(AuthPolicy::Operator, node::cordon),
        route::<node::__path_uncordon, _, _>(AuthPolicy::Operator, node::uncordon),
        route::<drain::__path_drain, _, _>(AuthPolicy::Operator, drain::drain),
        route::<drain::__path_drained, _, _>(AuthPolicy::Operator, drain::progress),
        route::<node::__path_remove, _, _>(AuthPolicy::Operator, crate::removal::remove::<false>),
route::<node::__path_abandon, _, _>(AuthPolicy::Operator, crate::removal::remove::<true>),
        route::<gpu::__path_list, _, _>(AuthPolicy::Reads, gpu::list),
        route::<gpu::__path_grade, _, _>(AuthPolicy::Operator, gpu::grade),
route::<gpu::__path_check, _, _>(AuthPolicy::Operator, gpu::check),
        route::<event::__path_events, _, _>(AuthPolicy::AnyToken, event::events),
        route::<subscription::__path_create, _, _>(AuthPolicy::Subscribes, subscription::create),
        route::<subscription::__path_list, _, _>(AuthPolicy::AnyToken, subscription::list),
        route::<subscription::__path_show, _, _>(AuthPolicy::AnyToken, subscription::show),
        route::<subscription::__path_acknowledge, _, _>(AuthPolicy::Subscribes, subscription::acknowledge),
        route::<subscription::__path_remove, _, _>(AuthPolicy::Subscribes, subscription::remove),
        route::<webhook::__path_create, _, _>(AuthPolicy::Subscribes, webhook::create),
        route::<webhook::__path_list, _, _>(AuthPolicy::AnyToken, webhook::list),
        route::<webhook::__path_show, _, _>(AuthPolicy::AnyToken, webhook::show),
        route::<webhook::__path_remove, _, _>(AuthPolicy::Subscribes, webhook::remove),
        route::<webhook::__path_rotate, _, _>(AuthPolicy::Subscribes, webhook::rotate),
        route::<webhook::__path_test, _, _>(AuthPolicy::Subscribes, webhook::test),
        route::<webhook::__path_retry, _, _>(AuthPolicy::Subscribes, webhook::retry),
        route::<schema::__path_list, _, _>(AuthPolicy::Nothing, schema::list),
        route::<schema::__path_show, _, _>(AuthPolicy::Nothing, schema::show),
        route::<cluster::__path_status, _, _>(AuthPolicy::AnyToken, cluster::status),
        route::<backup::__path_backup, _, _>(AuthPolicy::Operator, backup::backup),
        route::<state::__path_state, _, _>(AuthPolicy::Reads, state::state),
        route::<cluster::__path_note, _, _>(AuthPolicy::Operator, cluster::note),
        route::<drill::__path_kill_leader, _, _>(AuthPolicy::Operator, drill::kill_leader),
        route::<cluster::__path_tariff, _, _>(AuthPolicy::AnyToken, cluster::tariff),
        route::<cluster::__path_set_tariff, _, _>(AuthPolicy::Operator, cluster::set_tariff),
        route::<cluster::__path_set_preemption, _, _>(AuthPolicy::Operator, cluster::set_preemption),
 route::<clock::__path_set_time, _, _>(AuthPolicy::Operator, clock::set_time),
        route::<token::__path_create, _, _>(AuthPolicy::Leases, token::create),
        route::<token::__path_list_managed, _, _>(AuthPolicy::Leases, token::list_managed),
        route::<token::__path_revoke, _, _>(AuthPolicy::Leases, token::revoke),
        route::<tenant::__path_set, _, _>(AuthPolicy::Operator, tenant::set_with_options),
        route::<tenant::__path_limit, _, _>(AuthPolicy::Operator, tenant::limit),
        route::<tenant::__path_list, _, _>(AuthPolicy::Reads, tenant::list),
        route::<join::__path_join, _, _>(AuthPolicy::Nothing, join::join),
        route::<health::__path_healthz, _, _>(AuthPolicy::Nothing, health::healthz),
        route::<health::__path_readyz, _, _>(AuthPolicy::Nothing, health::readyz),
        route::<metrics::__path_metrics, _, _>(AuthPolicy::Everything, metrics::metrics),
        route::<openapi::__path_document, _, _>(AuthPolicy::Nothing, openapi::document),
    ]
}

/// Builds the router, with middleware and the 404 and 405 fallbacks.
pub fn router(api: &Api) -> Router {
    let mut router = Router::new();
    for route in table() {
        let (parameters, list) = (Arc::new(Parameters::of(&route)), route.list());
        let openness = members::Openness::of(&route);
        // A list without a sort `order` filters and pages by itself.
        let serve = match list.filter(|list| !list.order.is_empty()) {
            Some(list) => route.serve.route_layer(from_fn_with_state(list, list::layer::page)),
            None => route.serve,
        };
        let guarded = serve
            .route_layer(from_fn_with_state((api.clone(), openness), members::guard))
            .route_layer(from_fn_with_state((api.clone(), parameters), parameter::check))
            .route_layer(from_fn_with_state(api.clone(), crate::admission::delivery::deliver))
            .layer(from_fn_with_state((api.clone(), route.needs), require));
        router = router.route(&route.path, guarded);
    }
    router
        .fallback(|| async {
            let detail = "endpoint not found; see /openapi.json";
            Failure::new(StatusCode::NOT_FOUND, code::NO_SUCH_PATH, detail)
        })
        .method_not_allowed_fallback(|method: Method| async move {
            let detail = format!("method {method} is not allowed on this endpoint; see /openapi.json");
            Failure::new(StatusCode::METHOD_NOT_ALLOWED, code::METHOD_NOT_ALLOWED, detail)
        })
        .layer(map_response(problem::normalize))
        .layer(DefaultBodyLimit::max(api.limits().body_bytes_max))
        .layer(from_fn(crate::zeros::encode_response))
        .layer(from_fn_with_state(api.compressors.clone(), gzip::compress_response))
        .layer(from_fn_with_state(api.clone(), middleware::instrument))
        .layer(from_fn(middleware::harden))
        .layer(from_fn(middleware::sandbox))
        .with_state(api.clone())
}

fn route<P, H, T>(needs: AuthPolicy, endpoint: H) -> Route
where
    P: Path + SchemaReferences,
    H: Handler<T, Api>,
    T: 'static,
{
    let method = P::methods().remove(0);
    let mut schemas = Vec::new();
    P::schemas(&mut schemas);
    Route {
        path: P::path(),
        serve: on(filter(&method), endpoint),
        method,
        needs,
        operation: P::operation(),
        schemas,
    }
}

fn filter(method: &HttpMethod) -> MethodFilter {
    match method {
        HttpMethod::Post => MethodFilter::POST,
        HttpMethod::Put => MethodFilter::PUT,
        HttpMethod::Delete => MethodFilter::DELETE,
        _ => MethodFilter::GET,
    }
}
