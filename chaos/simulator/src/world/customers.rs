//! Self-service workload: simulates a tenant's sign-up and members, a mail server, and a payment provider that
//! duplicates and reorders its notifications. Checks the ledger and the members' GPU limits.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_proto::billing::account::Budget;
use holdfast_proto::billing::policy::Language;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::branding::BrandingChange;
use holdfast_proto::customer::mail::Contact;
use holdfast_proto::customer::member::{MemberChange, Resource};
use holdfast_proto::customer::payment::{Receipt, Reversal};
use holdfast_proto::customer::sign_up::{Application, SignUpMode, Storefront};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Digest, NodeId, TenantId, TokenId};
use holdfast_proto::lease::Plan;
use holdfast_proto::tenant::{AccessToken, Principal, Role};
use holdfast_proto::time::Span;
use holdfast_proto::version::{RELEASE_0_4, SELF_SERVICE};
use holdfast_storage::machine::State;

use super::auto_top_up::Charges;
use super::cluster::Cluster;
use super::{clients, heal};
use crate::random::Stream;
use crate::runtime;
use crate::workload::{client, setup};

const TENANT: &str = "customer";
const USERS: [&str; 2] = ["a", "b"];
/// Each member's GPU limit.
const DEVICES_MAX: u32 = 2;
/// First token ID, high enough not to collide with other tokens.
const TOKEN_ID_BASE: u64 = 1 << 55;
/// The amount of every payment and reversal.
const MICROS: u64 = 100_000;

pub(super) async fn run(cluster: Cluster) {
    let mut rng = runtime::stream("customer", &[]);
    let (tenant, mut charges) = (setup::name(TENANT), Charges::default());
    while !cluster.is_closed() {
        // Wait for a leader whose cluster version (`level`) supports self-service.
        let leader = heal::leader(&cluster).map(|(node, live)| (node, live.state()));
        if let Some((node, state)) = leader.filter(|(_, state)| state.cluster.level >= SELF_SERVICE) {
            if let Err(problem) = check(&state).and_then(|()| charges.check(&state, &tenant)) {
                return cluster.judge.violate("customers", problem);
            }
            let envelope = match state.cluster.level >= RELEASE_0_4 && rng.chance(300) {
                true => {
                    // Ten payments exceed the funds, so a charge is always due.
                    let payment = (format!("provider:{}", rng.below(8)), 10 * MICROS);
                    Some(charges.next_command(&state, node, &tenant, payment, &mut rng))
                }
                false => next_command(&state, node, &mut rng),
            };
            if let Some(envelope) = envelope {
                // Ignore the result: the next iteration reads the state again.
                let _ = runtime::timeout(Duration::from_secs(3), clients::propose_at_origin(&cluster, &envelope)).await;
            }
        }
        runtime::sleep(Duration::from_millis(60)).await;
    }
}

/// Checks that the ledger (`books`) records each reported amount exactly once, and that no member exceeds their GPU
/// limit.
fn check(state: &State) -> Result<(), String> {
    let tenant = setup::name(TENANT);
    let unreversed = state.payments().filter(|(_, payment)| {
        payment.receipt.as_ref().is_some_and(|receipt| receipt.tenant == tenant)
            && payment.reversals.values().all(|reversal| reversal.is_returned)
    });
    let unreversed: BTreeSet<_> = unreversed.map(|(reference, _)| reference).collect();
    let statements = state.books.statements().filter(|(_, of, ..)| **of == tenant);
    let paid: i64 = statements.map(|(.., totals)| totals.paid_micros).sum();
    if u64::try_from(paid) != Ok(unreversed.len() as u64 * MICROS) {
        return Err(format!("the ledger has {paid} for the payments {unreversed:?}"));
    }
    let over = USERS
        .iter()
        .find(|user| state.devices_of_user(&tenant, user) > DEVICES_MAX);
    over.map_or(Ok(()), |user| Err(format!("member {user} exceeds its limit")))
}

fn contact(user: &str) -> Contact {
    Contact {
        email: Some(format!("{user}@example.com")),
        language: Language::Zh,
    }
}

fn next_command(state: &State, node: NodeId, rng: &mut Stream) -> Option<Envelope> {
    let (tenant, user) = (setup::name(TENANT), (*rng.pick(&USERS)?).to_owned());
    let by_operator = |action: CustomerAction| Some(setup::of_operator(node, action.into()));
    let (payment, currency) = (
        format!("provider:{}", rng.below(8)),
        state.currency(state.cluster.tariff).to_owned(),
    );
    let action = match rng.below(20) {
        _ if state.storefront().is_none() => {
            let mut settings = Storefront::default();
            (settings.sign_up, settings.email) = (SignUpMode::Open, true);
            return by_operator(CustomerAction::SetStorefront(settings));
        }
        _ if !state.tenants.contains_key(&tenant) => CustomerAction::SignUp(
            "founder".to_owned(),
            Application::new(tenant, vec![user]),
            contact("founder"),
        ),
        _ if !state.is_member(&tenant, &user) => {
            let mut change = MemberChange::default();
            (change.devices_max, change.budget_micros) = (Some(DEVICES_MAX), Some(rng.below(MICROS)));
            return by_operator(CustomerAction::SetMember(tenant, user, change));
        }
        0 => return by_operator(CustomerAction::RemoveMember(tenant, user)),
        1..=4 => CustomerAction::Pay(
            payment,
            Receipt {
                tenant,
                micros: MICROS,
                currency,
                note: String::new(),
            },
        ),
        5..=7 => CustomerAction::Reverse {
            reference: format!("dispute-{payment}"),
            payment,
            reversal: Reversal {
                micros: MICROS,
                currency,
                is_dispute: true,
                is_returned: rng.chance(300),
            },
        },
        8 => CustomerAction::MailDone(state.outbox_of(&tenant).map(|(id, _)| id.clone()).collect()),
        9 => {
            let leases = Vec::from_iter(state.live_leases().filter(|lease| lease.requested.tenant == tenant));
            let lease = Resource::Lease(rng.pick(&leases)?.id());
            return by_operator(CustomerAction::Transfer(tenant, lease, user));
        }
        10 => return by_operator(own_setting(tenant, rng)),
        _ => return as_member(state, node, user, rng),
    };
    Some(setup::of_node(node, action.into()))
}

/// Returns a change of the tenant's own budget, or of the storefront's headline.
fn own_setting(tenant: TenantId, rng: &mut Stream) -> CustomerAction {
    let (micros, stop) = (rng.below(MICROS), rng.chance(500));
    if rng.chance(800) {
        return CustomerAction::SetBudget(tenant, rng.chance(400).then_some(Budget { micros, stop }));
    }
    let mut change = BrandingChange::default();
    change.headline = Some(micros.to_string());
    CustomerAction::SetBranding(change)
}

/// Returns a command that signs a member in, or in which the member acts on a lease, possibly a colleague's.
fn as_member(state: &State, node: NodeId, user: String, rng: &mut Stream) -> Option<Envelope> {
    let (tenant, role) = (setup::name(TENANT), Role::Member);
    let Some((&token, _)) = state
        .access_tokens
        .iter()
        .find(|(id, access)| !access.revoked && state.user_of(**id) == Some(&user))
    else {
        let token = AccessToken {
            token: TokenId(TOKEN_ID_BASE + state.applied.index),
            secret: Digest([3; 32]),
            role,
            tenant: Some(tenant),
            project: None,
            note: String::new(),
            expires: Some(state.applied.stamp.plus(Span::seconds(3_600))),
        };
        // Sign in. The session token expires an hour after the last applied entry's timestamp (`stamp`).
        let action = CustomerAction::Enter {
            token,
            contact: contact(&user),
            person: user,
            is_mapped: false,
            subject: None,
        };
        return Some(setup::of_node(node, action.into()));
    };
    let leases = Vec::from_iter(
        state
            .live_leases()
            .filter(|lease| lease.requested.tenant == tenant)
            .map(|lease| lease.id()),
    );
    let command = match rng.below(4) {
        0 => Command::ReleaseLease {
            lease: *rng.pick(&leases)?,
        },
        1 => CustomerAction::Share(tenant.clone(), Resource::Lease(*rng.pick(&leases)?), true).into(),
        _ => {
            let (mut lease, mut fields) = (client::lease(1, rng.below(3_000), 0, false), Fields::default());
            (lease.tenant, lease.request.devices_max) = (tenant.clone(), DEVICES_MAX + 1);
            (lease.terms.plan, fields.notify) = (Plan::OnDemand, Some(true));
            Command::CreateLease(Box::new(lease)).with_fields(fields)
        }
    };
    Some(Envelope {
        principal: Principal::Bearer {
            token,
            role,
            tenant: Some(tenant),
        },
        ..setup::of_node(node, command)
    })
}
