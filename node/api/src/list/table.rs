//! Every list, with its order and filters. The OpenAPI document and the query checks are generated from it.

use std::sync::LazyLock;

use holdfast_proto::billing::account::Status;
use holdfast_proto::device::Grade;
use holdfast_proto::node::{NodeRole, NodeStatus};

use self::Sort::{Ascending, Descending, First};
use super::{PAGE_DEFAULT, PAGE_MAX, STATUSES};
use crate::parameter::Kind;

/// One list endpoint.
pub(crate) struct List {
    pub(crate) path: &'static str,
    /// The response member that holds the items.
    pub(crate) member: &'static str,
    /// Empty if the endpoint filters and pages by itself.
    pub(crate) order: &'static [Sort],
    /// The default page size. If set, pages are capped at [`PAGE_MAX`]; otherwise the default is the whole list.
    pub(crate) limit: Option<usize>,
    pub(crate) filters: Vec<Filter>,
}

/// One part of a sort key, by its JSON pointer into an item.
pub(crate) enum Sort {
    Ascending(&'static str),
    /// For numbers only.
    Descending(&'static str),
    /// Items with this value precede the rest.
    First(&'static str, &'static str),
}

/// A query parameter that selects items.
pub(crate) struct Filter {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) description: &'static str,
    /// JSON pointers into an item, one of which must have the value. A pointer through an array tries each element.
    pub(crate) fields: &'static [&'static str],
}

/// Returns the list that `GET path` serves.
pub(crate) fn find(path: &str) -> Option<&'static List> {
    LISTS.iter().find(|list| list.path == path)
}

fn filter(name: &'static str, kind: Kind, fields: &'static [&'static str], description: &'static str) -> Filter {
    Filter {
        name,
        kind,
        description,
        fields,
    }
}

#[rustfmt::skip]
fn lease_filters() -> Vec<Filter> {
    vec![
        filter("status", Kind::any_of(&STATUSES), &[], "Filter by status"),
        filter("tenant", Kind::Name, &[], "Filter by tenant"),
        filter("project", Kind::Name, &[], "Filter by project"),
        filter("name", Kind::Name, &[], "Filter by name (`label`)"),
        filter("search", Kind::Text, &[], "Only leases whose name contains this text, in any case, or whose ID or number starts with it"),
        filter("node", Kind::Text, &[], "Filter by node name or ID"),
        filter("since_ms", Kind::Number, &[], "Only leases requested at or after this time"),
        filter("until_ms", Kind::Number, &[], "Only leases requested before this time"),
    ]
}

#[rustfmt::skip]
pub(crate) static LISTS: LazyLock<Vec<List>> = LazyLock::new(|| {
    let list = |path, member, order, filters| List { path, member, order, limit: None, filters };
    let name = |fields| filter("name", Kind::Name, fields, "Filter by name");
    let tenant = || filter("tenant", Kind::Name, &["/tenant"], "Filter by tenant");
    let owner = || filter("owner", Kind::Name, &["/owner"], "Filter by owning tenant");
    let zone = || filter("zone", Kind::Name, &["/zone"], "Filter by zone");
    let status = |kind| filter("status", kind, &["/status"], "Filter by status");
    vec![
        List { limit: Some(PAGE_DEFAULT), ..list("/v1/leases", "leases", &[], lease_filters()) },
        List { limit: Some(PAGE_MAX), ..list("/v1/queue", "leases", &[], lease_filters()) },
        list("/v1/nodes", "nodes", &[Ascending("/label"), Ascending("/id")], vec![
            name(&["/label"]),
            zone(),
            status(Kind::any_variant::<NodeStatus>()),
            filter("role", Kind::any_variant::<NodeRole>(), &["/role"], "Filter by role"),
            filter("label", Kind::Label, &["/labels"], "Filter by label, such as `cooling=liquid`"),
        ]),
        list("/v1/gpus", "gpus", &[Ascending("/label"), Ascending("/id")], vec![
            filter("node", Kind::Text, &["/label", "/node"], "Filter by node name or ID"),
            zone(),
            filter("model", Kind::Name, &["/model"], "Filter by model"),
            filter("grade", Kind::any_variant::<Grade>(), &["/grade"], "Filter by health grade"),
            filter("leased", Kind::Flag, &["/leased"], "Only leased, or only unleased, GPUs"),
            filter("lease", Kind::Lease, &["/lease", "/parts/lease"], "Filter by lease"),
        ]),
        list("/v1/reservations", "reservations", &[Ascending("/from_ms"), Ascending("/id")], vec![
            tenant(),
            name(&["/label"]),
        ]),
        list("/v1/tenants", "tenants", &[Ascending("/tenant")], vec![
            name(&["/tenant"]),
            filter("trusted", Kind::Flag, &["/trusted"], "Only trusted, or only sandboxed, tenants"),
        ]),
        list("/v1/accounts", "accounts", &[Ascending("/tenant")], vec![tenant(), status(Kind::any_variant::<Status>())]),
        list("/v1/payments", "payments", &[Descending("/at_ms"), Ascending("/reference")], vec![tenant()]),
        list("/v1/sign-ups", "sign_ups", &[Ascending("/created_ms"), Ascending("/person")], vec![
            status(Kind::any_of(&["pending", "approved", "rejected"])),
        ]),
        list("/v1/contacts", "contacts", &[Ascending("/tenant"), Ascending("/user")], vec![tenant()]),
        list("/v1/tokens", "tokens", &[Descending("/created_ms"), Ascending("/id")], vec![
            filter("kind", Kind::any_of(&["access", "join"]), &["/kind"], "Filter by kind"),
            filter("role", Kind::Text, &["/role"], "Filter by role"),
            filter("state", Kind::any_of(&["valid", "used", "expired", "revoked"]), &["/state"], "Filter by state"),
            tenant(),
            filter("project", Kind::Name, &["/project"], "Filter by project"),
            filter("person", Kind::Text, &["/person"], "Filter by the person who signed in"),
        ]),
        list("/v1/subscriptions", "subscriptions", &[Ascending("/owner"), Ascending("/name")], vec![
            name(&["/name"]),
            owner(),
        ]),
        list("/v1/webhooks", "webhooks", &[Ascending("/owner"), Ascending("/name")], vec![
            name(&["/name"]),
            owner(),
            filter("status", Kind::Text, &["/status"], "Filter by one status"),
        ]),
        list("/v1/members", "members", &[Ascending("/user")], vec![
            filter("user", Kind::Text, &["/user"], "Filter by user"),
            status(Kind::any_of(&["invited", "active", "removed"])),
        ]),
        list("/v1/ssh-keys", "keys", &[Ascending("/name")], vec![name(&["/name"])]),
        list("/v1/secrets", "secrets", &[Ascending("")], vec![
            filter("name", Kind::Variable, &[""], "Filter by name"),
        ]),
        list("/v1/services", "services", &[Ascending("/tenant"), Ascending("/name")], vec![
            name(&["/name"]),
            tenant(),
            status(Kind::any_of(&["starting", "ready", "updating", "idle", "halted", "failed", "stopped", "deleting"])),
        ]),
        list("/v1/templates", "templates", &[Ascending("/name")], vec![name(&["/name"])]),
        list("/v1/workspaces", "workspaces", &[Ascending("/tenant"), Ascending("/name")], vec![name(&["/name"]), tenant()]),
        list("/v1/volumes", "volumes", &[Ascending("/tenant"), Ascending("/name")], vec![name(&["/name"]), tenant()]),
        list("/v1/saved-images", "images", &[Ascending("/tenant"), Ascending("/name")], vec![name(&["/name"]), tenant()]),
        list("/v1/images", "images", &[Ascending("/name")], vec![name(&["/name"])]),
        list("/v1/leases/{lease}/checkpoints", "checkpoints", &[Descending("/id")], vec![
            filter("name", Kind::Text, &["/name"], "Filter by name"),
            filter("step", Kind::Number, &["/step"], "Filter by step"),
        ]),
        List { limit: Some(PAGE_MAX), ..list("/v1/transfers", "transfers",
            &[First("/status", "running"), Descending("/started_ms"), Ascending("/lease"), Ascending("/to")], vec![
            filter("lease", Kind::Lease, &["/lease"], "Filter by lease"),
            tenant(),
            status(Kind::any_of(&["running", "done", "failed"])),
            filter("node", Kind::Node, &["/to", "/from"], "Filter by the ID of a sender or receiver"),
        ]) },
    ]
});
