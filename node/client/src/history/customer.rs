//! Events about sign-ups, members, owners, payments and email as text.

use holdfast_proto::customer::member::MembershipStatus;
use holdfast_proto::customer::sign_up::ApplicationStatus;
use holdfast_proto::fields::{Entity, FieldsSet};

pub(super) fn describe(FieldsSet { entity, fields }: &FieldsSet) -> Option<String> {
    Some(match entity {
        Entity::Cluster if fields.storefront.is_some() => "the storefront was changed".to_owned(),
        Entity::Person(person) if let Some(application) = &fields.application => match application.status {
            ApplicationStatus::Pending => format!("{person} signed up, and is awaiting approval"),
            ApplicationStatus::Approved => format!("{person} signed up as tenant {}", application.tenant),
            ApplicationStatus::Rejected => format!("the sign-up of {person} was rejected"),
        },
        Entity::Person(person) => format!("the email settings of {person} were changed"),
        Entity::Tenant(tenant) if let Some(setting) = &fields.auto_top_up => {
            let status = match (&setting.mandate, &setting.charge) {
                (None, _) => "off",
                (Some(_), None) => "on",
                (Some(_), Some(_)) => "charging",
            };
            format!("automatic top-up of tenant {tenant} is {status}")
        }
        Entity::Tenant(tenant) if fields.contact.is_some() => {
            format!("the email settings of tenant {tenant} were changed")
        }
        Entity::Tenant(tenant) => format!("tenant {tenant} was created by {}", fields.founder.as_ref()?),
        Entity::Member(tenant, user) => match fields.membership.as_ref()?.status {
            MembershipStatus::Invited => format!("{user} is invited to tenant {tenant}"),
            MembershipStatus::Active => format!("{user} belongs to tenant {tenant}"),
            MembershipStatus::Removed => format!("{user} was removed from tenant {tenant}"),
        },
        Entity::Payment(reference) => format!("the provider reported on payment {reference}"),
        Entity::Mail(id) => match &fields.mail {
            Some(mail) => format!("an email to {} was queued", mail.to),
            None => format!("an email for tenant {} left the outbox", id.tenant),
        },
        _ if let Some(owner) = &fields.owner => format!("{} belongs to {owner}", name_of(entity)?),
        _ if let Some((key, owner)) = fields.key_owners.iter().flatten().next_back() => {
            format!("API key {key} belongs to {owner}")
        }
        _ => format!(
            "{} is {}",
            name_of(entity)?,
            if fields.shared? { "shared" } else { "private" }
        ),
    })
}

fn name_of(entity: &Entity) -> Option<String> {
    Some(match entity {
        Entity::Lease(id) => id.to_string(),
        Entity::Reservation(id) => id.to_string(),
        Entity::Volume(name) => name.to_string(),
        Entity::Token(id) => format!("token {id}"),
        Entity::Service(_, name) => format!("service {name}"),
        Entity::Secret(_, name) => format!("secret {name}"),
        Entity::SshKey(_, name) => format!("SSH key {name}"),
        _ => return None,
    })
}
