//! `/v1/leases/{lease}/links`: links, the URLs at which the gateway serves a lease's ports, and tickets, the
//! short-lived signed URLs that sign a browser in to a link or a service.

use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::link::{LinkList, LinkTicket, LinkView};
use holdfast_client::wire::options::LeaseOptions;
use holdfast_gateway::link::{Domain, Owner, service_label, ticket as tickets};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Name, TenantId};
use holdfast_proto::link::{PORTS_MAX, Port};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::{Access, ServiceName};
use holdfast_storage::machine::State as Machine;
use holdfast_storage::machine::volume::VolumeRef;

use crate::auth::{Caller, OfTenant, cookie, tenant_of};
use crate::problem::Failure;
use crate::read::{Reading, fresh};
use crate::{Api, middleware, template, worker};

/// Returns the requested ports, skipping unknown templates.
fn ports(state: &Machine, options: &LeaseOptions) -> Vec<Port> {
    let mut ports: Vec<Port> = Vec::new();
    let templates = options.templates.iter().flatten().filter_map(|name| {
        let template = template::find(state, name)?;
        Some((template.port, Some(name), Some(template)))
    });
    let numbers = options.ports.iter().chain(&options.public_ports).flatten();
    for (number, name, template) in templates.chain(numbers.map(|number| (*number, None, None))) {
        if !ports
            .iter()
            .any(|port| port.port == number && (name.is_none() || name == port.name.as_ref()))
        {
            let mut port = Port::default();
            (port.port, port.name, port.template) = (number, name.cloned(), template.cloned());
            port.public = options
                .public_ports
                .as_ref()
                .is_some_and(|public| public.contains(&number));
            ports.push(port);
        }
    }
    ports
}

/// Resolves a request's ports and templates into the fields of its lease.
pub(crate) fn admit(
    state: &Machine,
    tenant: &TenantId,
    order: &LeaseOrder,
    options: &LeaseOptions,
) -> Result<Fields, Failure> {
    let invalid = StatusCode::UNPROCESSABLE_ENTITY;
    let names = options.templates.as_deref().unwrap_or_default();
    let counts = options.ports.iter().chain(&options.public_ports).map(Vec::len);
    if let Some(count) = counts.chain([names.len()]).find(|count| *count > PORTS_MAX) {
        let detail = format!("number of ports is {count}; it must be at most {PORTS_MAX}");
        return Err(Failure::new(invalid, "out-of-range", detail));
    }
    for name in names {
        let template = template::find(state, name).ok_or_else(|| template::unknown(invalid, name))?;
        if !template.socket && (state.sandbox_uid(tenant).is_none() || order.rdma) {
            let detail = format!(
                "template {name} cannot listen on a Unix socket, so on the host's network every user of the node could reach it; \
                 it needs a sandboxed tenant, without --rdma"
            );
            return Err(Failure::new(invalid, "template-needs-sandbox", detail));
        }
    }
    let mut fields = Fields::default();
    fields.ports = Some(ports(state, options)).filter(|ports| !ports.is_empty());
    Ok(fields)
}

/// Like [`admit`], but uses a linearizable read if templates are requested, so that a newly added one is found.
pub(crate) async fn of_request(
    api: &Api,
    tenant: &TenantId,
    order: &LeaseOrder,
    options: &LeaseOptions,
) -> Result<Fields, Failure> {
    let state = match options.templates.as_deref() {
        None | Some([]) => api.parts().committed.state(),
        Some(_) => fresh(api).await?.state,
    };
    admit(&state, tenant, order, options)
}

/// Gives a new workspace the templates of its catalog image, unless it names its own or has a command.
pub(crate) fn workspace_defaults(state: &Machine, order: &LeaseOrder, options: &mut LeaseOptions) {
    // The workspace's command may start the same program as the template, on the same port.
    if !order.command.is_empty() || options.entrypoint.is_some() || options.image_args == Some(true) {
        return;
    }
    let image = order.job.image.as_ref().filter(|image| image.archive.is_none());
    let is_image = |name: &Name| image.is_some_and(|image| image.name.eq_ignore_ascii_case(name.as_str()));
    options.templates.get_or_insert_with(|| {
        let mut all = template::all(state);
        all.retain(|_, template| template.default_for.iter().any(is_image));
        all.into_keys().cloned().collect()
    });
}

fn views(api: &Api, owner: &Owner<'_>, ports: &[Port]) -> Vec<LinkView> {
    let view = |port: &Port| {
        let mut view = LinkView::default();
        (view.port, view.public, view.template) = (port.port, port.public, port.name.clone());
        view.title = match (&port.template, &port.name) {
            (Some(template), _) if !template.title.is_empty() => template.title.clone(),
            (_, Some(name)) => name.to_string(),
            _ => format!("Port {}", port.port),
        };
        view.url = api
            .link_domain
            .as_ref()
            .map(|domain| domain.url(&owner.label(port.port)));
        view
    };
    ports.iter().map(view).collect()
}

/// Returns the links of a workspace's lease. For a stopped workspace, returns those that starting it with `options`
/// would create.
pub(crate) fn of_workspace(
    api: &Api,
    state: &Machine,
    workspace: VolumeRef<'_>,
    options: &LeaseOptions,
) -> Vec<LinkView> {
    let ports = match state.writer_of(workspace) {
        Some(lease) => state.lease_fields(lease.id()).ports.as_deref().unwrap_or_default(),
        None => &ports(state, options),
    };
    views(api, &Owner::of_workspace(state, workspace), ports)
}

/// Lists a lease's links.
#[utoipa::path(get, path = "/v1/leases/{lease}/links", tag = "leases", operation_id = "list_links",
    params(("lease" = String, Path, description = "Lease ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Links", body = LinkList)))]
pub(crate) async fn list(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    let (state, mut list) = (&reading.state, LinkList::default());
    let lease = caller.lease(state, &id)?;
    let ports = state.lease_fields(lease.id()).ports.as_deref().unwrap_or_default();
    list.links = views(&api, &Owner::of_lease(state, lease), ports);
    Ok(reading.respond(&list))
}

/// Returns an address that signs browsers in to one link for five minutes. They stay signed in for a week, or until the token ends.
#[utoipa::path(post, path = "/v1/leases/{lease}/links/{port}/ticket", tag = "leases", operation_id = "create_link_ticket",
    params(("lease" = String, Path, description = "Lease ID"),
        ("port" = u16, Path, maximum = 65535, description = "The workload's port")),
    responses((status = 200, description = "The address", body = LinkTicket)))]
pub(crate) async fn ticket(
    State(api): State<Api>,
    caller: Caller,
    Path((id, port)): Path<(String, u16)>,
    request: Request,
) -> Result<Response, Failure> {
    let reading = fresh(&api).await?;
    let state = &reading.state;
    let lease = caller.lease(state, &id)?;
    let (id, label) = (lease.id(), Owner::of_lease(state, lease).label(port));
    let advice = |why: &str| format!("{why}; `holdfast open {id} {port}` serves the port on your own machine");
    let Some(linked) = state
        .lease_fields(id)
        .ports
        .iter()
        .flatten()
        .find(|linked| linked.port == port)
    else {
        return Err(Failure::new(
            StatusCode::NOT_FOUND,
            "link-unknown",
            advice("this port has no link"),
        ));
    };
    let domain = domain(&api, advice)?;
    respond(
        &api,
        &reading,
        domain,
        &label,
        (!linked.public).then_some(&caller),
        request,
    )
    .await
}

/// Returns an address that signs browsers in to a service's host, as for a link. A private service has none.
#[utoipa::path(post, path = "/v1/services/{service}/ticket", tag = "services", operation_id = "create_service_ticket",
    params(("service" = String, Path, description = "Service name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "The address", body = LinkTicket)))]
pub(crate) async fn service_ticket(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    Query(of): Query<OfTenant>,
    request: Request,
) -> Result<Response, Failure> {
    let name = ServiceName {
        tenant: tenant_of(&caller, of.tenant)?,
        name: name.parse()?,
    };
    let reading = fresh(&api).await?;
    let Some(service) = reading
        .state
        .services
        .get(&name)
        .filter(|_| caller.sees_service(&reading.state, &name))
    else {
        let service = name.to_string();
        return Err(Failure::rejected(Rejection::ServiceUnknown { service }, None));
    };
    let advice = |why: &str| {
        format!(
            "{why}; `holdfast service open {}` serves it on your own machine",
            name.name
        )
    };
    let (domain, label) = (domain(&api, advice)?, service_label(&name, service.created));
    let visitor = match service.options.access {
        Some(Access::Public) => None,
        Some(Access::SignedIn) => Some(&caller),
        _ => {
            let detail = advice("browsers cannot sign in to a private service");
            return Err(Failure::new(StatusCode::CONFLICT, "service-private", detail));
        }
    };
    respond(&api, &reading, domain, &label, visitor, request).await
}

fn domain(api: &Api, advice: impl Fn(&str) -> String) -> Result<&Domain, Failure> {
    api.link_domain.as_deref().ok_or_else(|| {
        let detail = advice("the operator has set no link domain");
        Failure::new(StatusCode::CONFLICT, "link-domain-unset", detail)
    })
}

/// Responds with a host's URL, and with a ticket in it if there is a visitor to sign in.
async fn respond(
    api: &Api,
    reading: &Reading,
    domain: &Domain,
    label: &str,
    visitor: Option<&Caller>,
    request: Request,
) -> Result<Response, Failure> {
    let mut ticket = LinkTicket::default();
    ticket.url = domain.url(label);
    if let Some(caller) = visitor {
        let now_ms = api.parts().clock.wall_ms();
        match tickets::issue(label, caller.token, now_ms, |text| api.parts().signing.sign(text)) {
            Some(signed) => ticket.url.extend([tickets::PATH, &signed]),
            None if request.headers().contains_key(FORWARDED) => return Err(middleware::busy()),
            // Only voters have the key.
            None => return worker::relay(api, request).await,
        }
        ticket.expires_ms = Some(now_ms + tickets::LIFE_MS);
    }
    Ok(reading.respond(&ticket))
}

/// Rejects API and console requests on link host names, where they would share cookies with a tenant's pages.
pub(crate) async fn reject_link_hosts(
    State(api): State<Api>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    if let Some((domain, host)) = api.link_domain.as_ref().zip(cookie::authority(&request))
        && domain.label_in(host).is_some()
    {
        let detail = "this host name belongs to a link or a service, which only the gateway's port serves";
        return Err(Failure::new(StatusCode::MISDIRECTED_REQUEST, "link-host", detail));
    }
    Ok(next.run(request).await)
}
