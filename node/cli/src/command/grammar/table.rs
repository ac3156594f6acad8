//! The `NOUN VERB` spellings, and the parser's command for each.

use crate::command::inspect::Lookup;

/// The action that a spelling takes on its target command.
#[derive(Debug, Clone, Copy)]
pub(in crate::command) enum Action {
    /// Runs it. Help omits the target.
    Replace,
    /// Runs it. Help lists both.
    Alias,
    /// Runs it, and prints one item of the resulting list.
    Show(Lookup),
    /// Runs it, unless that would overwrite an item.
    Create,
    /// Creates its subscription, and reads no events.
    CreateSubscription,
}

/// A documented command, `path`, that is implemented by the parser's command `target`.
#[derive(Debug)]
pub(in crate::command) struct Spelling {
    pub(in crate::command) path: &'static str,
    pub(in crate::command) target: &'static str,
    pub(in crate::command) action: Action,
    /// Overrides the target's description.
    pub(in crate::command) about: Option<&'static str>,
}

impl Spelling {
    const fn new(path: &'static str, target: &'static str, action: Action) -> Self {
        Self {
            path,
            target,
            action,
            about: None,
        }
    }

    const fn about(mut self, about: &'static str) -> Self {
        self.about = Some(about);
        self
    }
}

const fn replace(path: &'static str, target: &'static str) -> Spelling {
    Spelling::new(path, target, Action::Replace)
}

const fn alias(path: &'static str, target: &'static str) -> Spelling {
    Spelling::new(path, target, Action::Alias)
}

const fn create(path: &'static str, target: &'static str) -> Spelling {
    Spelling::new(path, target, Action::Create)
}

const fn show(path: &'static str, target: &'static str, lists: &'static str, keys: &'static str) -> Spelling {
    Spelling::new(path, target, Action::Show(Lookup { lists, keys }))
}

pub(in crate::command) const SPELLINGS: &[Spelling] = &[
    replace("ps", "leases"),
    replace("lease list", "leases"),
    alias("lease show", "show"),
    replace("lease create", "lease"),
    alias("lease delete", "release"),
    alias("lease logs", "logs"),
    alias("lease why", "why"),
    alias("lease wait", "wait"),
    replace("lease renew", "renew"),
    replace("lease resize", "resize"),
    replace("lease migrate", "migrate"),
    replace("lease rerun", "rerun"),
    replace("lease bill", "bill"),
    replace("node list", "nodes"),
    show("node show", "nodes", "/nodes", "label id").about("Show a node's status, resources and host"),
    replace("node delete", "node remove"),
    replace("node cordon", "cordon"),
    replace("node uncordon", "uncordon"),
    replace("gpu list", "gpus"),
    show("gpu show", "gpus", "/gpus", "id uuid").about("Show a GPU's model, health and lease"),
    replace("gpu quarantine", "node quarantine-gpu"),
    replace("gpu clear", "node clear-gpu"),
    replace("reservation list", "reservations"),
    show("reservation show", "reservations", "/reservations", "id label").about("Show a reservation and its cost"),
    replace("reservation create", "reserve"),
    replace("reservation delete", "unreserve"),
    replace("subscription list", "subscriptions"),
    show("subscription show", "subscriptions", "/subscriptions", "name").about("Show a subscription's position"),
    Spelling::new("subscription create", "subscribe", Action::CreateSubscription)
        .about("Create a durable subscription without reading its events"),
    replace("subscription delete", "unsubscribe"),
    replace("subscription follow", "subscribe"),
    replace("subscription acknowledge", "acknowledge"),
    replace("event list", "events"),
    replace("event create", "note"),
    replace("invoice list", "invoices"),
    replace("invoice show", "invoice"),
    replace("checkpoint list", "checkpoints"),
    show("checkpoint show", "checkpoints", "/checkpoints", "id name").about("Show a checkpoint and its shards"),
    alias("checkpoint create", "checkpoint commit"),
    replace("checkpoint transfers", "transfers"),
    show("tenant show", "tenant list", "/tenants", "tenant").about("Show a tenant's quotas, limits and status"),
    create("tenant create", "tenant set").about("Create a tenant; fails if it exists"),
    replace("tenant delete", "tenant close"),
    show("token show", "token list", "/tokens", "id").about("Show a token's role and expiry, without its secret"),
    replace("token delete", "token revoke"),
    show("secret show", "secret list", "/owned /secrets", "name").about("Show a secret's owner, without its value"),
    // Released as an alias, so it overwrites.
    alias("secret create", "secret set"),
    replace("secret delete", "secret remove"),
    replace("webhook create", "webhook add"),
    replace("webhook delete", "webhook remove"),
    show("context show", "context list", "/contexts", "name").about("Show a context's cluster and addresses"),
    replace("context delete", "context remove"),
    show("member show", "member list", "/members", "user").about("Show a member's role, spending and limits"),
    alias("member create", "member invite"),
    replace("member delete", "member remove"),
    show("price show", "price list", "/tariff/prices /spot", "model").about("Show a GPU model's prices"),
    create("price create", "price set").about("Add a GPU model's hourly price; fails if it exists"),
    alias("budget list", "balance").about("List tenants' budgets, with their balances"),
    alias("budget show", "balance").about("Show a tenant's budgets, with its balance"),
    create("budget create", "budget set").about("Create a monthly budget; fails if it exists"),
    replace("budget delete", "budget remove"),
    alias("payment create", "top-up"),
    show("ssh-key show", "ssh-key list", "/keys", "name fingerprint").about("Show a public key and its owner"),
    replace("ssh-key create", "ssh-key add"),
    replace("ssh-key delete", "ssh-key remove"),
    show("image show", "image list", "/images /saved", "name").about("Show a catalog image or a saved image"),
    replace("image create", "image save"),
    show("sign-up show", "sign-up list", "/sign_ups", "person").about("Show a sign-up"),
    replace("service key delete", "service key revoke"),
    replace("maintenance show", "maintenance status"),
];

/// The nouns that have an entry in [`SPELLINGS`], each with a description if the parser has none for it.
pub(super) const NOUNS: &[(&str, Option<&str>)] = &[
    ("lease", Some("Create, inspect, renew and end GPU leases")),
    ("gpu", Some("List, inspect and quarantine GPUs")),
    ("reservation", Some("Reserve GPUs for a time window or for months")),
    ("subscription", Some("Manage and follow durable event subscriptions")),
    ("event", Some("List and follow cluster events, and add notes")),
    ("invoice", Some("List and print monthly invoices")),
    ("budget", None),
    ("checkpoint", None),
    ("context", None),
    ("image", None),
    ("maintenance", None),
    ("member", None),
    ("node", None),
    ("payment", None),
    ("price", None),
    ("secret", None),
    ("service", None),
    ("service key", None),
    ("sign-up", None),
    ("ssh-key", None),
    ("tenant", None),
    ("token", None),
    ("webhook", None),
];
