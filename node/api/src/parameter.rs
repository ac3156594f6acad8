//! The type of each text parameter, from which both its OpenAPI schema and its check are derived.

use std::fmt::Display;
use std::str::FromStr;

use holdfast_client::wire::report::Period;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Cursor, DeviceId, LeaseId, Name, NodeId, ReservationId, TokenId};
use holdfast_proto::label::Label;
use holdfast_proto::setting::{SECRET_NAME_BYTES_MAX, is_variable_name};
use holdfast_proto::topic::Topic;
use serde_json::{Value, json};
use utoipa::PartialSchema;

use crate::problem::Failure;

/// An event position. A bare index stands for its last event, whose number is `u32::MAX`.
pub(crate) const POSITION: &str = r"[0-9]{1,19}(\.([0-9]{1,9}|4294967295))?";

/// The values that a parameter accepts.
#[derive(Debug, Clone)]
pub(crate) enum Kind {
    Text,
    Flag,
    Number,
    Name,
    Label,
    Lease,
    Node,
    Device,
    Token,
    Reservation,
    Position,
    /// `now`, `start` or a position.
    Start,
    /// An environment variable's name.
    Variable,
    OneOf(&'static [&'static str]),
    /// One or more of these, comma-separated.
    AnyOf(Vec<String>),
    /// A pattern that the endpoint enforces, with a message of its own.
    Checked(String),
}

impl Kind {
    pub(crate) fn any_of(words: &[&str]) -> Self {
        Self::AnyOf(words.iter().map(|word| (*word).to_owned()).collect())
    }

    pub(crate) fn any_variant<T: PartialSchema>() -> Self {
        Self::AnyOf(serde_json::from_value(json!(T::schema())["enum"].take()).unwrap_or_default())
    }

    /// Returns the kind of a parameter or subscription field.
    pub(crate) fn of(path: &str, name: &str) -> Option<Self> {
        let list = |word: String| Self::Checked(format!("^({word})?(,({word})?)*$"));
        let types = || {
            let names: Vec<&str> = Event::TABLE.iter().map(|(_, name, _)| *name).collect();
            format!(r"(holdfast\.)?({})", names.join("|"))
        };
        Some(match (path, name) {
            ("/v1/secrets/{name}", "name") => Self::Variable,
            ("/v1/storage/{files}", "files") => Self::OneOf(&["cache", "images", "uploads", "scratch"]),
            ("/v1/schemas/{type}", "type") => Self::Checked(format!("^{}$", types())),
            ("/v1/leases/{lease}/tasks", "from") => return None,
            ("/v1/leases/{lease}/tasks", "status") => {
                let word = "(waiting|running|succeeded|failed|cancelled)";
                Self::Checked(format!("^{word}(,{word})*$"))
            }
            ("/v1/leases/{lease}/logs", "after") => {
                let log_position = "[0-9]{1,9}:[0-9]{1,9}:[0-9]{1,19}";
                Self::Checked(format!("^{log_position}(,{log_position})*$"))
            }
            ("/v1/events" | "/v1/events/recent" | "/v1/audit" | "/v1/subscriptions", "node") => Self::Node,
            ("/v1/invoices/{month}", "format") => {
                Self::OneOf(&["json", "table", "csv", "html", "pdf", "focus", "hledger"])
            }
            ("/v1/invoices" | "/v1/usage" | "/v1/sla", "format") => Self::OneOf(&["json", "table", "csv"]),
            ("/v1/invoices/{month}", "currency") => Self::Checked("^[A-Z]{3}$".to_owned()),
            ("/v1/invoices/{month}" | "/v1/invoices" | "/v1/usage" | "/v1/sla", "month") | ("/v1/usage", "through") => {
                Self::Checked(Period::PATTERN.to_owned())
            }
            ("/v1/usage", "by") => Self::Checked(format!("^({0})(,({0}))*$", crate::report::grouping_names("|"))),
            (_, "tenant" | "project" | "owner" | "name" | "service" | "webhook" | "subscription") => Self::Name,
            (_, "lease") => Self::Lease,
            (_, "gpu") => Self::Device,
            (_, "token") => Self::Token,
            (_, "reservation") => Self::Reservation,
            (_, "after" | "Last-Event-ID") => Self::Position,
            (_, "from") => Self::Start,
            (_, "consistency") => Self::OneOf(&["linearizable", "stale"]),
            (_, "stream") => Self::OneOf(&["stdout", "stderr"]),
            (_, "topic") => list(Topic::ALL.map(Topic::name).join("|")),
            (_, "type") => list(types()),
            (_, "Holdfast-Request-Id") => Self::Checked("^[0-9]{1,19}-[0-9a-fA-F]{1,16}$".to_owned()),
            _ => return None,
        })
    }

    pub(crate) fn schema(&self) -> Value {
        let named = |name: &str| json!({ "$ref": format!("#/components/schemas/{name}") });
        let pattern = |pattern: &str| json!({ "type": "string", "pattern": pattern });
        match self {
            Self::Text => json!({ "type": "string" }),
            Self::Flag => json!({ "type": "boolean" }),
            Self::Number => json!(u64::schema()),
            Self::Name => named("Name"),
            Self::Label => named("Label"),
            Self::Lease => named("LeaseId"),
            Self::Node => named("NodeId"),
            Self::Device => named("DeviceId"),
            Self::Token => named("TokenId"),
            Self::Reservation => named("ReservationId"),
            Self::Position => named("Cursor"),
            Self::Start => pattern(&format!("^(now|start|{POSITION})$")),
            Self::Variable => pattern(&format!("^[A-Za-z_][A-Za-z0-9_]{{0,{}}}$", SECRET_NAME_BYTES_MAX - 1)),
            Self::OneOf(words) => json!({ "type": "string", "enum": words }),
            Self::AnyOf(words) => {
                json!({ "type": "array", "minItems": 1, "items": { "type": "string", "enum": words } })
            }
            Self::Checked(text) => pattern(text),
        }
    }

    /// Returns the value as responses spell it, or an error that names `name` and the part of the request that it is in.
    pub(crate) fn parse(&self, part: &str, name: &str, text: &str) -> Result<String, Failure> {
        fn canonical<T: FromStr<Err: Display> + Display>(text: &str) -> Result<String, String> {
            let value = text.parse::<T>().map_err(|error| error.to_string())?;
            Ok(value.to_string())
        }
        let require = |valid: bool, expected: &str| match valid {
            true => Ok(text.to_owned()),
            false => Err(format!("expected {expected}")),
        };
        let parsed = match self {
            Self::Text | Self::Checked(_) => Ok(text.to_owned()),
            Self::Flag => canonical::<bool>(text),
            Self::Number => canonical::<u64>(text),
            Self::Name => canonical::<Name>(text),
            Self::Label => canonical::<Label>(text),
            Self::Lease => canonical::<LeaseId>(text),
            Self::Node => canonical::<NodeId>(text),
            Self::Device => canonical::<DeviceId>(text),
            Self::Token => require(
                text.parse::<TokenId>().is_ok(),
                "a token ID such as tok-f8691d9f05937297",
            ),
            Self::Reservation => canonical::<ReservationId>(text),
            Self::Position => canonical::<Cursor>(text),
            Self::Start => require(
                matches!(text, "now" | "start") || text.parse::<Cursor>().is_ok(),
                "`now`, `start` or an event position such as 12.0",
            ),
            Self::Variable => require(is_variable_name(text), "a variable name, such as HF_TOKEN"),
            Self::OneOf(words) => require(words.contains(&text), &format!("`{}`", words.join("` or `"))),
            Self::AnyOf(words) => require(
                text.split(',').all(|one| words.iter().any(|word| word == one)),
                &format!("one or more of {}", words.join(", ")),
            ),
        };
        parsed.map_err(|cause| Failure::bad_request(format!("invalid {part} `{name}`: {cause}")))
    }

    /// Splits a filter's value into alternatives, any of which may match.
    pub(crate) fn alternatives<'a>(&self, text: &'a str) -> impl Iterator<Item = &'a str> {
        let is_list = matches!(self, Self::AnyOf(_));
        text.split(move |c| is_list && c == ',')
    }
}
