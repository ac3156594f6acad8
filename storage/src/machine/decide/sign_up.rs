//! Decides the storefront's settings, and sign-ups. One log entry creates a tenant with all its restrictions.

use holdfast_proto::billing::account::Account;
use holdfast_proto::billing::ledger::{Entry, Item, Kind};
use holdfast_proto::billing::money::signed;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::customer::branding::{BrandingChange, LOGO_BYTES_MAX};
use holdfast_proto::customer::mail::{Contact, MailTopic};
use holdfast_proto::customer::member::{Membership, MembershipStatus};
use holdfast_proto::customer::sign_up::{
    Application, ApplicationStatus, DOMAINS_MAX, PENDING_MAX, SIGN_UPS_PER_HOUR, SignUpMode, Storefront,
};
use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Quota;
use holdfast_proto::time::Span;
use holdfast_proto::version::RELEASE_0_4;

use super::super::State;
use super::super::draft::Draft;
use super::{account, fees, fields, job, mail, member, token, validate};

/// Leaves room in a name for the number that makes it unique.
const TENANT_BYTES_MAX: usize = 48;
const IDENTITIES_MAX: usize = 4;

pub(super) fn set_storefront(draft: &mut Draft, settings: &Storefront) -> Result<(), Rejection> {
    validate::text("name", &settings.name)?;
    validate::within("number of domains", settings.domains.len(), 0..=DOMAINS_MAX)?;
    for text in settings.domains.iter().chain(&settings.support) {
        validate::text("address", text)?;
    }
    settings
        .url
        .iter()
        .chain(&settings.terms_url)
        .try_for_each(|url| check_url(url))?;
    fields::change(draft, Entity::Cluster, |fields| {
        fields.storefront = Some(Box::new(settings.clone()))
    });
    Ok(())
}

pub(super) fn set_branding(draft: &mut Draft, change: &BrandingChange) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "branding")?;
    let mut branding = draft.state().branding().cloned().unwrap_or_default();
    if let Some(headline) = &change.headline {
        validate::text("headline", headline)?;
        branding.headline.clone_from(headline);
    }
    if let Some(url) = &change.help_url {
        if !url.is_empty() {
            check_url(url)?;
        }
        branding.help_url.clone_from(url);
    }
    if let Some(logo) = &change.logo {
        validate::within(
            "bytes of the logo in Base64",
            logo.len(),
            0..=LOGO_BYTES_MAX.div_ceil(3) * 4,
        )?;
        branding.logo.clone_from(logo);
    }
    fields::change(draft, Entity::Cluster, |fields| {
        fields.branding = Some(Box::new(branding))
    });
    Ok(())
}

fn check_url(url: &str) -> Result<(), Rejection> {
    validate::text("URL", url)?;
    match url.starts_with("https://") {
        true => Ok(()),
        false => Err(validate::out_of_range("URL", url, "an https:// address")),
    }
}

pub(super) fn apply(
    draft: &mut Draft,
    person: &str,
    submitted: &Application,
    contact: &Contact,
) -> Result<(), Rejection> {
    let state = draft.state();
    if state.application_of(person).is_some() {
        return Ok(());
    }
    let settings = state
        .storefront()
        .filter(|settings| settings.sign_up != SignUpMode::Off)
        .ok_or(CustomerProblem::SignUpClosed)?;
    token::check_person(person)?;
    mail::check_contact(contact)?;
    validate::within(
        "bytes of the tenant's name",
        submitted.tenant.as_str().len(),
        1..=TENANT_BYTES_MAX,
    )?;
    validate::within("number of identities", submitted.identities.len(), 1..=IDENTITIES_MAX)?;
    let domain = contact.email.as_ref().and_then(|email| email.rsplit_once('@'));
    if !settings.domains.is_empty()
        && !domain.is_some_and(|(_, domain)| settings.domains.contains(&domain.to_ascii_lowercase()))
    {
        return Err(CustomerProblem::SignUpDomain.into());
    }
    // Use the absolute difference, so that applications dated in the future by a clock jump do not block sign-up after
    // a rewind.
    let recent = state
        .applications()
        .filter(|(_, other)| other.created.0.abs_diff(draft.at().0) < Span::seconds(3_600).0);
    let pending = state
        .applications()
        .filter(|(_, other)| other.status == ApplicationStatus::Pending);
    let is_open = settings.sign_up == SignUpMode::Open;
    if recent.count() >= settings.sign_ups_per_hour.unwrap_or(SIGN_UPS_PER_HOUR) as usize
        || (pending.count() >= PENDING_MAX && !is_open)
    {
        return Err(CustomerProblem::SignUpBusy.into());
    }
    let mut application = submitted.clone();
    (application.status, application.created) = (ApplicationStatus::Pending, draft.at());
    mail::set_contact(draft, Entity::Person(person.to_owned()), contact.clone());
    if is_open {
        // Trial credit requires a verified email address, because unverified accounts are free to recreate.
        approve(draft, person, &mut application, contact.email.is_some());
        mail::to_administrators(draft, &application.tenant, &MailTopic::Welcome);
    } else {
        let person = person.to_owned();
        mail::to_operator(draft, &application.tenant, &MailTopic::Applied { person });
    }
    store(draft, person, application);
    Ok(())
}

pub(super) fn review(draft: &mut Draft, person: &str, is_approved: bool) -> Result<(), Rejection> {
    let open = draft
        .state()
        .application_of(person)
        .filter(|application| application.status != ApplicationStatus::Approved);
    let mut application = open.ok_or(CustomerProblem::ApplicationUnknown)?.clone();
    application.status = ApplicationStatus::Rejected;
    if is_approved {
        approve(draft, person, &mut application, true);
        mail::to_administrators(draft, &application.tenant, &MailTopic::Approved);
    }
    store(draft, person, application);
    Ok(())
}

fn store(draft: &mut Draft, person: &str, application: Application) {
    fields::change(draft, Entity::Person(person.to_owned()), |fields| {
        fields.application = Some(Box::new(application))
    });
}

fn approve(draft: &mut Draft, person: &str, application: &mut Application, is_trial_eligible: bool) {
    let (state, policy) = (draft.state(), draft.state().current_policy());
    let had_trial = state.applications().any(|(_, other)| {
        other.status == ApplicationStatus::Approved
            && other
                .identities
                .iter()
                .any(|identity| application.identities.contains(identity))
    });
    let (tenant, uid) = (unused_name(state, &application.tenant), job::next_uid(state));
    let trial = policy
        .trial_credit_micros
        .filter(|micros| *micros > 0 && is_trial_eligible && !had_trial)
        .map(|micros| {
            let item = Item::account(tenant.clone(), state.currency(state.cluster.tariff).to_owned());
            Entry::new(
                item,
                state.books.month().unwrap_or_default(),
                Kind::TrialCredit,
                draft.at(),
                0,
                -signed(micros),
            )
        });
    let quota = Quota {
        devices_max: policy.new_tenant_devices_max.unwrap_or(u32::MAX),
    };
    draft.emit(Event::TenantSet {
        tenant: tenant.clone(),
        quota,
    });
    // Two events, because older subscribers can read the first.
    fields::change(draft, Entity::Tenant(tenant.clone()), |fields| {
        (fields.sandboxed, fields.uid) = (Some(true), Some(uid))
    });
    fields::change(draft, Entity::Tenant(tenant.clone()), |fields| {
        (fields.fractions, fields.founder) = (Some(false), Some(person.to_owned()));
        fields.trial_micros = trial.as_ref().map(|entry| entry.amount_micros.unsigned_abs());
    });
    super::tenant::set_initial_storage(draft, &tenant);
    let (mut account, mut founder) = (Box::<Account>::default(), Membership::default());
    account.credit_limit_micros = Some(0);
    draft.emit(Event::AccountSet {
        tenant: tenant.clone(),
        account,
    });
    fees::post(draft, trial);
    account::review(draft, Some(&tenant));
    (founder.status, founder.is_admin) = (MembershipStatus::Active, true);
    member::store(draft, &tenant, person, founder);
    (application.tenant, application.status) = (tenant, ApplicationStatus::Approved);
}

fn unused_name(state: &State, wanted: &TenantId) -> TenantId {
    let numbered = (2..=u32::MAX).filter_map(|number| format!("{wanted}-{number}").parse().ok());
    let mut names = [wanted.clone()].into_iter().chain(numbered);
    names
        .find(|name| !state.tenants.contains_key(name))
        .expect("there are fewer tenants than numbers")
}
