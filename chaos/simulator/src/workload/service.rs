//! Commands of cluster version 15: two services that are created, updated, scaled, rolled back and deleted.

use holdfast_proto::command::{Command, CreateLease};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Digest, TokenId};
use holdfast_proto::lease::{Isolation, LeaseKind, Plan};
use holdfast_proto::service::{
    HealthCheck, InstanceTemplate, KeyLimits, ServiceAction, ServiceName, ServiceSettings, TERM_MIN,
};

use super::setup;

/// First service key ID, high enough not to collide with access token IDs.
const KEY_ID_BASE: u64 = 1 << 55;

/// Maps a random number to a command. Its decimal digits serve as five random values: digit 0 picks the service,
/// digit 1 the action, and the others its settings.
pub(super) fn command(number: u64, mut lease: CreateLease) -> Command {
    let digit = |place: u32| number / 10_u64.pow(place) % 10;
    (lease.kind, lease.terms.duration) = (LeaseKind::Service, TERM_MIN);
    (lease.terms.isolation, lease.terms.plan) =
        (Isolation::Keep, if digit(2) == 0 { Plan::Spot } else { Plan::OnDemand });
    let health = HealthCheck {
        path: None,
        start_timeout_ms: 1_500,
    };
    let template = Box::new(InstanceTemplate {
        lease,
        conditions: Vec::new(),
        fields: Fields::default(),
        health,
    });
    let settings = ServiceSettings {
        instances_min: (digit(3) % 3) as u32,
        instances_max: (digit(3) % 3 + digit(4) % 3) as u32,
        drain_timeout_ms: 1_000,
        cap_micros: (digit(2) == 1).then_some(number + 1),
        ..ServiceSettings::default()
    };
    let key = TokenId(KEY_ID_BASE + digit(3) % 2);
    let action = match digit(1) {
        0..=3 => ServiceAction::Create { settings, template },
        4 => ServiceAction::Update {
            settings: None,
            template: Some(template),
        },
        5 => ServiceAction::Update {
            settings: Some(settings),
            template: None,
        },
        6 => ServiceAction::Rollback(None),
        7 => ServiceAction::CreateKey {
            key,
            secret: Digest([1; 32]),
            note: String::new(),
        },
        8 => ServiceAction::RevokeKey(key),
        _ => ServiceAction::Delete,
    };
    let name = setup::name(if digit(0) < 5 { "chat" } else { "embed" });
    let mut fields = Fields::default();
    if digit(1) <= 5 && digit(4) % 2 == 0 {
        fields.service_options.get_or_insert_default().probation_ms = Some(500 * digit(3));
    }
    if digit(1) == 7 && digit(4) % 2 == 0 {
        let mut limits = KeyLimits::default();
        (limits.requests_per_minute, limits.tokens_max) = (Some(digit(2) as u32), Some(number));
        fields.key_limits = Some(vec![(key, limits)]);
    }
    action
        .on(ServiceName {
            tenant: setup::name(setup::TENANT),
            name,
        })
        .with_fields(fields)
}
