//! Queues email in the log entry that causes it.
//!
//! `books` is the billing state, and `applied.stamp` is the cluster time of the last applied entry.

use std::collections::BTreeMap;

use holdfast_proto::billing::account::{Alert, Cause, Level, Scope};
use holdfast_proto::billing::policy::Language;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::customer::mail::{Contact, LISTED_MAX, Mail, MailId, MailTopic, OUTBOX_MAX};
use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::EndReason;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;
use holdfast_proto::volume::UnpaidStage;

use super::super::State;
use super::super::draft::Draft;
use super::{fields, validate};

/// RFC 5321's limit.
const ADDRESS_BYTES_MAX: usize = 254;
/// A tenant that pays in small amounts is always low on funds. Only an imminent stop is reported more often.
const LOW_BALANCE_INTERVAL: Span = Span::seconds(24 * 3_600);

pub(super) fn check_contact(contact: &Contact) -> Result<(), Rejection> {
    contact.email.iter().try_for_each(|email| {
        validate::within("bytes of the email address", email.len(), 3..=ADDRESS_BYTES_MAX)?;
        validate::text("email address", email)
    })
}

pub(super) fn set_contact(draft: &mut Draft, entity: Entity, contact: Contact) {
    fields::change(draft, entity, |fields| fields.contact = Some(Box::new(contact)));
}

fn is_email_enabled(state: &State) -> bool {
    state.storefront().is_some_and(|settings| settings.email)
}

/// Returns the contact of a lease's owner, or the tenant's contact if the lease has no owner.
fn requester<'a>(state: &'a State, tenant: &TenantId, owner: Option<&str>) -> Option<&'a Contact> {
    let contact = match owner {
        Some(user) => state.address_of(tenant, user),
        None => state.tenant_fields(tenant).contact.as_deref(),
    };
    contact.filter(|contact| contact.email.is_some())
}

pub(super) fn check_reachable(draft: &Draft, tenant: &TenantId) -> Result<(), Rejection> {
    let contact = requester(draft.state(), tenant, draft.owner.as_deref()).filter(|_| is_email_enabled(draft.state()));
    contact.map(drop).ok_or(CustomerProblem::NoEmail.into())
}

pub(super) fn to_administrators(draft: &mut Draft, tenant: &TenantId, topic: &MailTopic) {
    let administrators = draft.state().administrators_of(tenant);
    to_contacts(
        draft,
        tenant,
        &Vec::from_iter(administrators.into_iter().cloned()),
        topic,
    );
}

/// Queues a message about a tenant for the storefront's support address.
pub(super) fn to_operator(draft: &mut Draft, tenant: &TenantId, topic: &MailTopic) {
    let support = draft.state().storefront().and_then(|settings| settings.support.clone());
    to_address(draft, tenant, support, topic);
}

/// Queues the invitation of a user whose name is an address, if they can sign in to accept it.
pub(super) fn invite(draft: &mut Draft, tenant: &TenantId, user: &str) {
    let can_accept = user.contains('@') && draft.state().may_invite(tenant);
    to_address(draft, tenant, can_accept.then(|| user.to_owned()), &MailTopic::Invited);
}

/// Uses the tariff's language, because the recipient has chosen none.
fn to_address(draft: &mut Draft, tenant: &TenantId, email: Option<String>, topic: &MailTopic) {
    let language = draft.state().current_policy().language.unwrap_or_default();
    to_contacts(draft, tenant, &[Contact { email, language }], topic);
}

fn to_contacts(draft: &mut Draft, tenant: &TenantId, contacts: &[Contact], topic: &MailTopic) {
    if is_email_enabled(draft.state()) && draft.level() >= topic.version() {
        let mut batch = Batch::default();
        batch.add(tenant, contacts, topic);
        batch.emit(draft);
    }
}

/// Queues a message about one workload for its owner.
pub(super) fn to_owner(draft: &mut Draft, tenant: &TenantId, index: u64, topic: &MailTopic) {
    let (state, mut batch) = (draft.state(), Batch::default());
    if is_email_enabled(state) && has_room(state, tenant) {
        batch.add(tenant, requester(state, tenant, state.owner_of(index)), topic);
        batch.emit(draft);
    }
}

fn has_room(state: &State, tenant: &TenantId) -> bool {
    state.outbox_of(tenant).nth(OUTBOX_MAX - 1).is_none()
}

/// Queues the messages that this log entry's events trigger.
pub(super) fn queue(draft: &mut Draft) {
    if is_email_enabled(draft.state()) {
        let mut batch = Batch::default();
        draft
            .events()
            .for_each(|event| batch.add_for_event(draft.state(), event));
        batch.emit(draft);
    }
}

/// One log entry's messages, by tenant and address.
#[derive(Default)]
struct Batch(BTreeMap<(TenantId, String), (Language, Vec<MailTopic>)>);

impl Batch {
    fn add_for_event<'a>(&mut self, state: &'a State, event: &'a Event) {
        let with_owner = |tenant: &'a TenantId, owner: Option<&str>| {
            state
                .administrators_of(tenant)
                .into_iter()
                .chain(requester(state, tenant, owner))
        };
        match event {
            Event::SpendAlerted(alert) if alert.scope == Scope::Funds && needs_warning(state, alert) => {
                self.add(
                    &alert.tenant,
                    administrators_to_warn(state, &alert.tenant),
                    &low_balance(state, alert),
                );
            }
            Event::LeaseEnding {
                lease: id,
                reason: EndReason::Capped,
            } if let Some(lease) = state.leases.get(id)
                && let Some(notice) = state.notice_of(lease)
                && let Some(cause @ (Cause::Funds | Cause::Budget)) = notice.cause
                && notice.stop <= state.applied.stamp =>
            {
                let (tenant, label) = (&lease.requested.tenant, lease.requested.label.as_ref());
                let names = vec![label.map_or_else(|| id.to_string(), ToString::to_string)];
                let topic = match cause {
                    Cause::Funds => MailTopic::Stopped { names, more: 0 },
                    _ => MailTopic::OverBudget { names, more: 0 },
                };
                self.add(tenant, with_owner(tenant, state.owner_of(id.index)), &topic);
            }
            Event::VolumeUnpaid(notice) if notice.stage != UnpaidStage::Cancelled => {
                let (tenant, volumes) = (&notice.volume.tenant, vec![(**notice).clone()]);
                let owner = state.ownership(&Entity::Volume(notice.volume.clone())).owner;
                self.add(
                    tenant,
                    with_owner(tenant, owner),
                    &MailTopic::Unpaid { volumes, more: 0 },
                );
            }
            Event::MonthClosed { month, .. } => {
                for (month, tenant, currency, _) in state.books.statements().filter(|(of, ..)| of == month) {
                    let currency = currency.to_owned();
                    self.add(
                        tenant,
                        state.administrators_of(tenant),
                        &MailTopic::Invoice { month, currency },
                    );
                }
            }
            &Event::LeaseEnded {
                lease,
                reason,
                exit_code,
            } if let Some(ended) = state.leases.get(&lease) => {
                let (tenant, label) = (&ended.requested.tenant, ended.requested.label.clone());
                if state.lease_fields(lease).notify == Some(true) && has_room(state, tenant) {
                    let topic = MailTopic::Ended {
                        lease,
                        label,
                        reason,
                        exit_code,
                    };
                    self.add(tenant, requester(state, tenant, state.owner_of(lease.index)), &topic);
                }
            }
            _ => {}
        }
    }

    fn add<'a>(&mut self, tenant: &TenantId, recipients: impl IntoIterator<Item = &'a Contact>, topic: &MailTopic) {
        let addresses = recipients
            .into_iter()
            .filter_map(|contact| Some((contact.email.clone()?, contact.language)));
        for (address, language) in BTreeMap::from_iter(addresses) {
            let (_, topics) = self
                .0
                .entry((tenant.clone(), address))
                .or_insert((language, Vec::new()));
            if !topics.iter_mut().any(|earlier| merge(earlier, topic)) {
                topics.push(topic.clone());
            }
        }
    }

    fn emit(self, draft: &mut Draft) {
        for ((tenant, to), (language, topics)) in self.0 {
            for topic in topics {
                if matches!(topic, MailTopic::LowBalance { .. }) {
                    let now = draft.at();
                    fields::change(draft, Entity::Tenant(tenant.clone()), |fields| {
                        fields.warned = Some(now)
                    });
                }
                let id = MailId {
                    tenant: tenant.clone(),
                    cursor: draft.cursor(),
                };
                let mail = Mail {
                    to: to.clone(),
                    language,
                    created: draft.at(),
                    topic,
                };
                fields::change(draft, Entity::Mail(id), |fields| fields.mail = Some(Box::new(mail)));
            }
        }
    }
}

/// Whether an alert needs a low-balance email. Stopped workloads are reported in a separate message.
fn needs_warning(state: &State, alert: &Alert) -> bool {
    let tenant = &alert.tenant;
    match alert.level {
        Level::Ok => false,
        Level::Low => state
            .tenant_fields(tenant)
            .warned
            .is_none_or(|last| last.plus(LOW_BALANCE_INTERVAL) <= state.applied.stamp),
        Level::Critical => true,
        Level::Exhausted => {
            state.volumes().any(|volume| volume.name.tenant == *tenant)
                && state.placed_leases().all(|lease| lease.requested.tenant != *tenant)
        }
    }
}

/// Returns the administrators with no low-balance warning queued. One per address bounds the outbox while the mail
/// server is down.
fn administrators_to_warn<'a>(state: &'a State, tenant: &'a TenantId) -> Vec<&'a Contact> {
    let mut recipients = state.administrators_of(tenant);
    for (_, mail) in state.outbox_of(tenant) {
        if matches!(mail.topic, MailTopic::LowBalance { .. }) {
            recipients.retain(|contact| contact.email.as_ref() != Some(&mail.to));
        }
    }
    recipients
}

fn low_balance(state: &State, alert: &Alert) -> MailTopic {
    let gauges = state.funds_of(&alert.tenant, state.applied.stamp).gauges;
    let funds = gauges.iter().find(|gauge| gauge.scope == Scope::Funds);
    MailTopic::LowBalance {
        left_micros: alert.left_micros,
        micros_per_hour: funds.map_or(0, |gauge| gauge.micros_per_hour),
        currency: alert.currency.clone(),
    }
}

/// Joins two lists of one kind, so that a thousand stopped leases make one message.
fn merge(earlier: &mut MailTopic, topic: &MailTopic) -> bool {
    fn extend<T: Clone>(list: &mut Vec<T>, more: &mut u32, added: &[T]) {
        match list.len() < LISTED_MAX {
            true => list.extend_from_slice(added),
            false => *more += 1,
        }
    }
    match (earlier, topic) {
        (MailTopic::Stopped { names, more }, MailTopic::Stopped { names: added, .. })
        | (MailTopic::OverBudget { names, more }, MailTopic::OverBudget { names: added, .. }) => {
            extend(names, more, added)
        }
        (MailTopic::Unpaid { volumes, more }, MailTopic::Unpaid { volumes: added, .. })
            if volumes[0].stage == added[0].stage =>
        {
            extend(volumes, more, added)
        }
        _ => return false,
    }
    true
}
