//! Commands of cluster versions 12 and 14: reusable join tokens, the metrics role, overlapping webhook secrets and
//! self-service tokens.

use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Cursor, Digest, TokenId};
use holdfast_proto::node::NodeRole;
use holdfast_proto::setting::Setting;
use holdfast_proto::subscription::{EventFilter, Subscription, SubscriptionKey};
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::time::Span;
use holdfast_proto::webhook::{CreateWebhook, RotateWebhook};

use super::setup;

/// Far from the ids that the setup and its nodes use.
const TOKEN_ID_BASE: u64 = 1 << 50;

/// Maps a random number to a command.
pub(super) fn command(number: u64) -> Command {
    let (token, secret) = (TokenId(TOKEN_ID_BASE + number), Digest([number.to_le_bytes()[0]; 32]));
    let key = SubscriptionKey {
        tenant: Some(setup::name(setup::TENANT)),
        subscription: setup::name("账单_v1.0"),
    };
    let mut fields = Fields::default();
    let command = match number % 8 {
        0 => {
            fields.uses = Some(3);
            let (role, life) = (NodeRole::Worker, Span::seconds(number));
            Command::CreateJoinToken {
                token,
                secret,
                role,
                life,
            }
        }
        1 => Command::CreateAccessToken(AccessToken {
            token,
            secret,
            role: Role::Metrics,
            tenant: None,
            project: None,
            note: String::new(),
            expires: None,
        }),
        2 => Command::RemoveSubscription { key },
        3 | 4 => Command::CreateWebhook(Box::new(CreateWebhook {
            subscription: Subscription {
                key,
                filter: EventFilter::default(),
                after: Cursor::default(),
            },
            url: "https://hooks.example/in".to_owned(),
            salt: secret,
            secret,
        })),
        _ => {
            fields.overlap = (!number.is_multiple_of(5)).then_some(Span(number * 10));
            Command::RotateWebhook(Box::new(RotateWebhook {
                key,
                salt: secret,
                secret,
            }))
        }
    };
    command.with_fields(fields)
}

/// Returns a command by which a tenant creates or revokes one of a few tokens.
pub(super) fn own_token(number: u64) -> Command {
    let token = TokenId(2 * TOKEN_ID_BASE + number % 8);
    let setting = match number % 3 {
        0 => Setting::RevokeOwn(token),
        kind => Setting::OwnToken(AccessToken {
            token,
            secret: Digest([1; 32]),
            role: if kind == 1 { Role::ReadOnly } else { Role::Operator },
            tenant: Some(setup::name(setup::TENANT)),
            project: None,
            note: String::new(),
            expires: None,
        }),
    };
    Command::Set {
        setting: Box::new(setting),
    }
}

/// Returns a command that adds or removes one of a few SSH keys. Some repeat another's name or key.
pub(super) fn ssh_key(number: u64) -> Command {
    let name = setup::name(&format!("key-{}", number % 3));
    let line = (!number.is_multiple_of(4)).then(|| format!("ssh-ed25519 {} {number}", number % 5));
    let setting = Box::new(Setting::SshKey(setup::name(setup::TENANT), name, line));
    Command::Set { setting }
}
