//! `/v1/templates`: the files of `deploy/templates`, built in, and those that operators add.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::link::{TemplateList, TemplateView};
use holdfast_proto::command::Command;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::Name;
use holdfast_proto::link::Template;
use holdfast_proto::setting::Setting;
use holdfast_storage::machine::State as Machine;

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::Reading;

static BUILT_IN: LazyLock<BTreeMap<Name, Template>> = LazyLock::new(|| {
    let files = [
        (
            "code-server",
            include_str!("../../../deploy/templates/code-server.toml"),
        ),
        ("jupyter", include_str!("../../../deploy/templates/jupyter.toml")),
        (
            "tensorboard",
            include_str!("../../../deploy/templates/tensorboard.toml"),
        ),
    ];
    let parse = |(name, text): (&str, &str)| name.parse().ok().zip(toml::from_str(text).ok());
    files
        .map(|file| parse(file).expect("a test lists the templates"))
        .into()
});

/// An operator's template replaces a built-in one of the same name.
pub(crate) fn all(state: &Machine) -> BTreeMap<&Name, &Template> {
    BUILT_IN.iter().chain(state.templates()).collect()
}

fn added<'a>(state: &'a Machine, name: &Name) -> Option<&'a Template> {
    state.fields_of(&Entity::Template(name.clone())).template.as_deref()
}

pub(crate) fn find<'a>(state: &'a Machine, name: &Name) -> Option<&'a Template> {
    added(state, name).or_else(|| BUILT_IN.get(name))
}

pub(crate) fn unknown(status: StatusCode, name: &Name) -> Failure {
    let detail = format!("no template is named {name}; see `holdfast template list`");
    Failure::new(status, "template-unknown", detail)
}

fn view(state: &Machine, name: &Name, template: &Template) -> TemplateView {
    let mut view = TemplateView::default();
    (view.name, view.built_in, view.template) = (name.to_string(), added(state, name).is_none(), template.clone());
    view
}

/// Lists the templates.
#[utoipa::path(get, path = "/v1/templates", tag = "cluster", operation_id = "list_templates",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Templates", body = TemplateList)))]
pub(crate) async fn list(reading: Reading) -> Response {
    let (mut list, all) = (TemplateList::default(), all(&reading.state).into_iter());
    list.templates = all
        .map(|(name, template)| view(&reading.state, name, template))
        .collect();
    reading.respond(&list)
}

/// Shows a template.
#[utoipa::path(get, path = "/v1/templates/{name}", tag = "cluster", operation_id = "show_template",
    params(("name" = String, Path, description = "Template name"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The template", body = TemplateView)))]
pub(crate) async fn show(reading: Reading, Path(name): Path<Name>) -> Result<Response, Failure> {
    let template = find(&reading.state, &name).ok_or_else(|| unknown(StatusCode::NOT_FOUND, &name))?;
    Ok(reading.respond(&view(&reading.state, &name, template)))
}

/// Adds or replaces a template. Existing leases keep the version that they have.
#[utoipa::path(put, path = "/v1/templates/{name}", tag = "cluster", operation_id = "set_template", request_body = Template,
    params(("name" = String, Path, description = "Template name")),
    responses((status = 200, description = "Template stored", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<Name>,
    JsonBody(template): JsonBody<Template>,
) -> Result<Response, Failure> {
    let setting = Box::new(Setting::Template(name, Some(Box::new(template))));
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}

/// Deletes an operator's template. A built-in one of the same name applies again.
#[utoipa::path(delete, path = "/v1/templates/{name}", tag = "cluster", operation_id = "delete_template",
    params(("name" = String, Path, description = "Template name")),
    responses((status = 200, description = "Template deleted", body = Applied)))]
pub(crate) async fn delete(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<Name>,
) -> Result<Response, Failure> {
    let setting = Box::new(Setting::Template(name, None));
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}
