//! Queries over the storefront, people, tenants' members, online payments and the outbox.

use holdfast_proto::billing::account::Scope;
use holdfast_proto::customer::branding::Branding;
use holdfast_proto::customer::mail::{Contact, Mail, MailId};
use holdfast_proto::customer::member::{Membership, MembershipStatus};
use holdfast_proto::customer::payment::{OnlinePayment, Reversal, UNCREDITED};
use holdfast_proto::customer::sign_up::{Application, Storefront};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Cursor, LeaseId, TenantId};
use holdfast_proto::version::RELEASE_0_4;

use super::State;

#[doc(hidden)]
impl State {
    /// Returns the storefront's settings, if an operator has set any.
    #[must_use]
    pub fn storefront(&self) -> Option<&Storefront> {
        self.fields_of(&Entity::Cluster).storefront.as_deref()
    }

    /// Returns the storefront's logo, headline and help link, if an operator has set any.
    #[must_use]
    pub fn branding(&self) -> Option<&Branding> {
        self.fields_of(&Entity::Cluster).branding.as_deref()
    }

    /// Returns a person's sign-up.
    #[must_use]
    pub fn application_of(&self, person: &str) -> Option<&Application> {
        self.fields_of(&Entity::Person(person.to_owned()))
            .application
            .as_deref()
    }

    /// Returns all sign-ups, by person.
    pub fn applications(&self) -> impl Iterator<Item = (&str, &Application)> {
        let people = self
            .fields
            .iter_from(&Entity::Person(String::new()))
            .map_while(|(entity, fields)| match entity {
                Entity::Person(person) => Some((person.as_str(), fields)),
                _ => None,
            });
        people.filter_map(|(person, fields)| Some((person, fields.application.as_deref()?)))
    }

    /// Returns a person's email contact.
    #[must_use]
    pub fn contact_of(&self, person: &str) -> Option<&Contact> {
        self.fields_of(&Entity::Person(person.to_owned())).contact.as_deref()
    }

    /// Returns an active member's contact. Invited users are excluded, or any tenant could email anyone by inviting
    /// them.
    pub(super) fn address_of(&self, tenant: &TenantId, user: &str) -> Option<&Contact> {
        let is_active = self.membership(tenant, user)?.status == MembershipStatus::Active;
        self.contact_of(user).filter(|_| is_active)
    }

    /// Returns the recipients of account email: the tenant's active administrators and its own contact.
    #[must_use]
    pub fn administrators_of<'a>(&'a self, tenant: &'a TenantId) -> Vec<&'a Contact> {
        let users = self.members_of(tenant).filter(|(_, member)| member.is_admin);
        let contacts = users.filter_map(|(user, _)| self.address_of(tenant, user));
        contacts.chain(self.tenant_fields(tenant).contact.as_deref()).collect()
    }

    /// Returns a user's membership of a tenant, even if the user was removed.
    #[must_use]
    pub fn membership(&self, tenant: &TenantId, user: &str) -> Option<&Membership> {
        self.fields_of(&Entity::Member(tenant.clone(), user.to_owned()))
            .membership
            .as_deref()
    }

    /// Returns a tenant's users by name, including removed ones.
    pub fn members_of<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = (&'a str, &'a Membership)> {
        let entities = self.fields.iter_from(&Entity::Member(tenant.clone(), String::new()));
        entities.map_while(move |(entity, fields)| match entity {
            Entity::Member(of, user) if of == tenant => Some((user.as_str(), fields.membership.as_deref()?)),
            _ => None,
        })
    }

    /// Whether people whom a tenant invites can sign in through the identity provider.
    #[must_use]
    pub fn may_invite(&self, tenant: &TenantId) -> bool {
        self.tenant_fields(tenant).founder.is_some() || self.storefront().is_some_and(|settings| settings.invitations)
    }

    /// Returns a self-service tenant's net deposits; `None` for other tenants.
    pub(super) fn deposits_of(&self, tenant: &TenantId, currency: &str) -> Option<i64> {
        self.tenant_fields(tenant).founder.as_ref()?;
        Some(
            self.books
                .deposits
                .get(&(tenant.clone(), currency.to_owned()))
                .copied()
                .unwrap_or(0),
        )
    }

    /// Whether a self-service tenant has neither paid nor been granted credit. Such tenants have lower limits on
    /// members and tokens, to bound the state's size.
    pub(super) fn is_on_trial(&self, tenant: &TenantId) -> bool {
        self.deposits_of(tenant, self.currency(self.cluster.tariff))
            .is_some_and(|micros| micros <= 0)
            && self.books.account(tenant).credit_limit_micros == Some(0)
    }

    /// Whether one of a tenant's payments has been charged back and not returned. Scans every payment.
    pub(super) fn has_chargeback(&self, tenant: &TenantId) -> bool {
        let is_own = |payment: &OnlinePayment| payment.receipt.as_ref().is_some_and(|paid| paid.tenant == *tenant);
        let own = self
            .payments()
            .filter(|(_, payment)| self.cluster.level >= RELEASE_0_4 && is_own(payment));
        own.flat_map(|(_, payment)| payment.reversals.values())
            .any(|reversal| reversal.is_dispute && !reversal.is_returned)
    }

    /// Whether the tenant can change this limit itself. A stop is never backdated to such a limit, or lowering it would
    /// erase the last seconds of each lease from the bill.
    pub(super) fn is_self_imposed(&self, scope: &Scope) -> bool {
        matches!(scope, Scope::OwnBudget | Scope::Member(_)) && self.cluster.level >= RELEASE_0_4
    }

    /// Counts the GPUs in a user's leases, including queued ones. Scans every live lease.
    #[must_use]
    pub fn devices_of_user(&self, tenant: &TenantId, user: &str) -> u32 {
        let leases = self
            .live_leases()
            .filter(|lease| lease.requested.tenant == *tenant && self.owner_of(lease.id().index) == Some(user));
        leases.map(|lease| lease.devices).fold(0, u32::saturating_add)
    }

    /// Returns how many more GPUs a user's limit allows; `None` without one.
    #[must_use]
    pub fn devices_left_for(&self, tenant: &TenantId, user: Option<&str>) -> Option<u32> {
        let most = self.membership(tenant, user?)?.devices_max?;
        Some(most.saturating_sub(self.devices_of_user(tenant, user?)))
    }

    /// Returns the maximum GPU count of a lease under its owner's limit.
    #[must_use]
    pub fn owner_quota(&self, id: LeaseId) -> Option<u32> {
        let lease = self.leases.get(&id)?;
        let left = self.devices_left_for(&lease.requested.tenant, self.owner_of(id.index))?;
        Some(left.saturating_add(lease.devices))
    }

    /// Returns all online payments, by reference.
    pub fn payments(&self) -> impl Iterator<Item = (&str, &OnlinePayment)> {
        self.fields
            .iter_from(&Entity::Payment(String::new()))
            .map_while(|(entity, fields)| match entity {
                Entity::Payment(reference) => Some((reference.as_str(), fields.payment.as_deref()?)),
                _ => None,
            })
    }

    /// Returns what the provider received, for a payment that was once rejected.
    #[must_use]
    pub fn rejected_payment(&self, reference: &str) -> Option<&Reversal> {
        let fields = self.fields_of(&Entity::Payment(format!("{UNCREDITED}:{reference}")));
        fields.payment.as_ref()?.reversals.values().next()
    }

    /// Returns a tenant's undelivered messages, oldest first.
    pub fn outbox_of<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = (&'a MailId, &'a Mail)> {
        let first = Entity::Mail(MailId {
            tenant: tenant.clone(),
            cursor: Cursor::default(),
        });
        self.fields
            .iter_from(&first)
            .map_while(move |(entity, fields)| match entity {
                Entity::Mail(id) if id.tenant == *tenant => Some((id, fields.mail.as_deref()?)),
                _ => None,
            })
    }
}
