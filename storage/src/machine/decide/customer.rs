//! Routes self-service commands, and handles the simple ones itself.

use holdfast_proto::billing::account::AccountChange;
use holdfast_proto::customer::mail::Contact;
use holdfast_proto::customer::{CustomerAction, CustomerProblem};
use holdfast_proto::fields::Entity;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Principal;
use holdfast_proto::version::SELF_SERVICE;

use super::super::draft::Draft;
use super::{account, fields, mail, member, owner, payment, sign_up, token, validate};

pub(super) fn decide(draft: &mut Draft, principal: &Principal, action: &CustomerAction) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), SELF_SERVICE, "self-service")?;
    match action {
        CustomerAction::SetStorefront(settings) => sign_up::set_storefront(draft, settings)?,
        CustomerAction::SetBranding(change) => sign_up::set_branding(draft, change)?,
        CustomerAction::SignUp(person, application, contact) => sign_up::apply(draft, person, application, contact)?,
        CustomerAction::Review(person, is_approved) => sign_up::review(draft, person, *is_approved)?,
        // A member's sign-in.
        CustomerAction::Enter {
            token,
            person,
            is_mapped,
            contact,
            subject,
        } => member::enter(draft, token, person, *is_mapped, contact, subject.as_ref())?,
        CustomerAction::SetMember(tenant, user, change) => member::set(draft, tenant, user, change)?,
        CustomerAction::MemberToken(user, token) => member::issue_token(draft, principal, user, token)?,
        CustomerAction::RemoveMember(tenant, user) => member::remove(draft, principal, tenant, user)?,
        CustomerAction::Share(tenant, resource, is_shared) => owner::share(draft, tenant, resource, *is_shared)?,
        CustomerAction::Transfer(tenant, resource, user) => super::transfer::decide(draft, tenant, resource, user)?,
        CustomerAction::AutoTopUp(tenant, action) => super::auto_top_up::decide(draft, tenant, action)?,
        CustomerAction::SetAddress(tenant, address) => {
            account::set(draft, tenant, &AccountChange::Address(address.clone()))?
        }
        CustomerAction::SetBudget(tenant, budget) => account::set_own_budget(draft, tenant, *budget)?,
        CustomerAction::SetContact(tenant, contact) => {
            draft.tenant(tenant)?;
            mail::check_contact(contact)?;
            mail::set_contact(draft, Entity::Tenant(tenant.clone()), contact.clone());
        }
        CustomerAction::SetLanguage(language) => {
            let person = draft
                .state()
                .person_of(token::caller_token(draft, principal)?.token)
                .ok_or(CustomerProblem::NoEmail)?;
            let email = draft
                .state()
                .contact_of(person)
                .and_then(|contact| contact.email.clone());
            mail::set_contact(
                draft,
                Entity::Person(person.to_owned()),
                Contact {
                    email,
                    language: *language,
                },
            );
        }
        CustomerAction::Pay(reference, receipt) => payment::pay(draft, reference, receipt)?,
        CustomerAction::Reverse {
            payment,
            reference,
            reversal,
        } => payment::reverse(draft, payment, reference, reversal)?,
        CustomerAction::MailDone(ids) => {
            for entity in ids.iter().cloned().map(Entity::Mail) {
                if draft.state().fields.contains_key(&entity) {
                    fields::change(draft, entity, |fields| fields.removed = Some(true));
                }
            }
        }
    }
    Ok(())
}
