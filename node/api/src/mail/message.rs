//! Builds email messages. Headers depend only on the log and the settings, so a resend by another leader is the same
//! message.

use std::time::{Duration, UNIX_EPOCH};

use holdfast_proto::customer::mail::{Mail, MailId};
use holdfast_storage::machine::State;
use lettre::address::Envelope;
use lettre::message::header::{self, ContentType, HeaderName, HeaderValue};
use lettre::message::{Mailbox, Mailboxes};
use lettre::{Address, Message};

use super::config::{Config, mailbox};
use super::smtp::{Fault, SendError};
use super::text::{RenderedMail, Writer};

/// Keeps text from starting another header, and from being decoded as an RFC 2047 encoded word.
fn header_text(text: &str) -> String {
    text.replace(char::is_control, " ").replace("=?", "= ?")
}

pub(super) fn of_mail(config: &Config, state: &State, id: &MailId, mail: &Mail) -> Result<Message, SendError> {
    let to = mail
        .to
        .parse::<Address>()
        .map_err(|error| Fault::Recipient.error(&mail.to, error))?;
    let rendered = Writer::new(state, mail.language).render(&id.tenant, mail);
    // Hashed, because a log position reveals how busy the cluster is.
    let key = blake3::hash(format!("{} {} {} {}", id.tenant, id.cursor, mail.created.0, mail.to).as_bytes());
    build(config, state, &key.to_hex()[..32], to, rendered)
}

/// `key` is the unique part of the Message-ID.
pub(super) fn build(
    config: &Config,
    state: &State,
    key: &str,
    to: Address,
    rendered: RenderedMail,
) -> Result<Message, SendError> {
    let failed = |error: lettre::error::Error| Fault::Message.error("cannot build a message", error);
    let from = &config.from.email;
    // RFC 3834: no out-of-office replies.
    let automatic = HeaderValue::new(
        HeaderName::new_from_ascii_str("Auto-Submitted"),
        "auto-generated".to_owned(),
    );
    let mut builder = Message::builder()
        .envelope(Envelope::new(Some(from.clone()), vec![to.clone()]).map_err(failed)?)
        .from(Mailbox::new(None, from.clone()))
        .to(Mailbox::new(None, to))
        .subject(header_text(&rendered.subject))
        .date(UNIX_EPOCH + Duration::from_millis(rendered.date.0))
        .message_id(Some(format!("<{key}@{}>", from.domain())))
        .raw_header(automatic)
        .header(ContentType::TEXT_PLAIN);
    if let Some(support) = state
        .storefront()
        .and_then(|settings| mailbox(settings.support.as_ref()?))
    {
        builder = builder.reply_to(Mailbox::new(None, support.email));
    }
    let mut message = builder.body(rendered.body).map_err(failed)?;
    // Set last, because the builder parses this header again, and an unusual name must not stop all email.
    let name = header_text(config.from.name.as_ref().unwrap_or(&rendered.operator));
    let sender = Mailboxes::new().with(Mailbox::new(Some(name), from.clone()));
    message.headers_mut().set(header::From::from(sender));
    Ok(message)
}
