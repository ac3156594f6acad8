//! Events in the JSON form of CloudEvents 1.0.

use std::collections::BTreeMap;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{ClusterId, Cursor, RequestId};
use holdfast_proto::time::Timestamp;
use jiff::Timestamp as Instant;
use serde::{Deserialize, Serialize, Serializer};
use utoipa::ToSchema;

/// The prefix of an event's `source`.
const SOURCE: &str = "/clusters/";

/// An event. `topic`, `timems` and `request` are extensions; the other attributes are standard CloudEvents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CloudEvent {
    /// Always `1.0`.
    pub specversion: String,
    /// Position in the log. Together with `source`, it identifies the event permanently.
    #[schema(value_type = String)]
    pub id: Cursor,
    /// `/clusters/` and the cluster's id.
    pub source: String,
    /// `holdfast.` and the event's name.
    #[serde(rename = "type")]
    pub kind: String,
    /// The lease, node, device, token or tenant that it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Timestamp of the log entry, in RFC 3339 format.
    pub time: String,
    /// Always `application/json`.
    pub datacontenttype: String,
    /// Path of the JSON Schema of `data`, served by every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataschema: Option<String>,
    /// One of a fixed set of topics.
    pub topic: String,
    /// `time` in Unix milliseconds.
    #[serde(rename = "timems")]
    pub time_ms: u64,
    /// The request that caused it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub request: Option<RequestId>,
    /// The payload.
    #[schema(value_type = Object)]
    pub data: Event,
}

impl CloudEvent {
    /// Converts a stored event.
    pub fn of(cluster: Option<ClusterId>, record: &EventRecord) -> Self {
        Self::from_parts(
            cluster,
            record.cursor,
            record.at,
            record.request.map(|key| key.id),
            record.event.clone(),
        )
    }

    /// Builds an event from its metadata and payload.
    pub fn from_parts(
        cluster: Option<ClusterId>,
        id: Cursor,
        at: Timestamp,
        request: Option<RequestId>,
        data: Event,
    ) -> Self {
        Self {
            specversion: "1.0".to_owned(),
            id,
            source: source(cluster),
            kind: format!("holdfast.{}", data.name()),
            subject: subject(&data),
            time: rfc3339(at.0),
            datacontenttype: "application/json".to_owned(),
            dataschema: Some(schema_path(data.name())),
            topic: data.topic().name().to_owned(),
            time_ms: at.0,
            request,
            data,
        }
    }

    /// The form that conforms strictly to CloudEvents; see [`CloudEventRef::strict`].
    pub fn strict(&self) -> CloudEventRef<'_> {
        let name = self.data.name();
        let event = CloudEventRef {
            specversion: "1.0",
            id: self.id,
            source: &self.source,
            kind: name,
            subject: self.subject.clone(),
            time: self.time.clone(),
            datacontenttype: "application/json",
            dataschema: ("", name),
            topic: self.data.topic().name(),
            time_ms: None,
            request: self.request,
            data: &self.data,
        };
        event.strict(true)
    }

    /// Returns the source cluster.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.source.strip_prefix(SOURCE)?.parse().ok()
    }
}

/// A borrowed [`CloudEvent`], for serializing to subscribers without cloning the payload.
#[derive(Debug, Serialize)]
pub struct CloudEventRef<'a> {
    specversion: &'static str,
    id: Cursor,
    source: &'a str,
    #[serde(rename = "type", serialize_with = "as_kind")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    time: String,
    datacontenttype: &'static str,
    /// The URI's scheme, and the event's name.
    #[serde(serialize_with = "as_schema")]
    dataschema: (&'static str, &'static str),
    topic: &'static str,
    #[serde(rename = "timems", skip_serializing_if = "Option::is_none")]
    time_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<RequestId>,
    data: &'a Event,
}

impl<'a> CloudEventRef<'a> {
    /// Borrows a stored event. `source` identifies its cluster.
    pub fn of(source: &'a str, record: &'a EventRecord) -> Self {
        let name = record.event.name();
        Self {
            specversion: "1.0",
            id: record.cursor,
            source,
            kind: name,
            subject: subject(&record.event),
            time: rfc3339(record.at.0),
            datacontenttype: "application/json",
            dataschema: ("", name),
            topic: record.event.topic().name(),
            time_ms: Some(record.at.0),
            request: record.request.map(|key| key.id),
            data: &record.event,
        }
    }

    /// If `strict`, conforms to the CloudEvents type system, in which `dataschema` is an absolute URI and an integer has 32 bits.
    ///
    /// That cannot be the only form: existing readers need `timems` as a number, and append `dataschema` to a node's address.
    #[must_use]
    pub fn strict(mut self, strict: bool) -> Self {
        if strict {
            // No host, so that an event is the same from every node.
            self.dataschema.0 = "holdfast:";
            self.time_ms = None;
        }
        self
    }
}

fn as_kind<S: Serializer>(name: &&'static str, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&format_args!("holdfast.{name}"))
}

fn as_schema<S: Serializer>((scheme, name): &(&'static str, &'static str), to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&format_args!("{scheme}/v1/schemas/{name}"))
}

/// Returns the `source` attribute of a cluster's events.
pub fn source(cluster: Option<ClusterId>) -> String {
    let cluster = cluster.map(|id| id.to_string()).unwrap_or_default();
    format!("{SOURCE}{cluster}")
}

/// Returns the path of an event type's schema.
pub fn schema_path(name: &str) -> String {
    format!("/v1/schemas/{name}")
}

/// Formats Unix milliseconds as RFC 3339 in UTC, saturating at the latest representable time.
fn rfc3339(ms: u64) -> String {
    let instant = i64::try_from(ms).ok().and_then(|ms| Instant::from_millisecond(ms).ok());
    format!("{:.3}", instant.unwrap_or(Instant::MAX))
}

fn subject(event: &Event) -> Option<String> {
    if let Some(lease) = event.lease() {
        return Some(lease.to_string());
    }
    if let Some(service) = event.service() {
        return Some(service.to_string());
    }
    if let Some((reservation, _)) = event.reservation() {
        return Some(reservation.to_string());
    }
    match event {
        Event::NodeJoined { spec, .. } => Some(spec.node.to_string()),
        Event::NodeRegistered { node, .. }
        | Event::InventoryReported { node, .. }
        | Event::NodeUnreachable { node, .. }
        | Event::NodeLost { node, .. }
        | Event::NodeReturned { node, .. }
        | Event::NodeCordoned { node, .. }
        | Event::NodeRemoved { node }
        | Event::NodeQuieted { node, .. }
        | Event::NodeDraining { node, .. }
        | Event::NodeDrained { node }
        | Event::NodeLabelled { node, .. }
        | Event::RollupReported { node, .. }
        | Event::ClockSuspected { node, .. } => Some(node.to_string()),
        Event::HealthWarned(warning) => Some(
            warning
                .device
                .map_or_else(|| warning.node.to_string(), |device| device.to_string()),
        ),
        Event::FieldsSet(set) => set.node().map(|node| node.to_string()),
        Event::DeviceGraded { edge, .. } => Some(edge.device.to_string()),
        Event::JoinTokenCreated(token) => Some(token.token.to_string()),
        Event::AccessTokenCreated(token) => Some(token.token.to_string()),
        Event::TokenRevoked { token } => Some(token.to_string()),
        Event::TenantSet { tenant, .. } | Event::LimitsSet { tenant, .. } => Some(tenant.to_string()),
        Event::Annotated { subject, .. } => Some(subject.to_string()),
        Event::SpotPriceAnnounced(price) | Event::SpotPriceChanged(price) => Some(price.model.to_string()),
        event if let Some(tenant) = event.account() => Some(tenant.to_string()),
        event => event.subscription().map(|key| key.subscription.to_string()),
    }
}

/// A page of events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventPage {
    /// Events, in log order.
    pub events: Vec<CloudEvent>,
    /// The cursor to resume after.
    #[schema(value_type = String)]
    pub next: Cursor,
    /// The page reached the end of the log.
    pub end: bool,
    /// Telemetry up to this position has expired, and is missing from this page or earlier ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub telemetry_expired: Option<Cursor>,
}

/// Types of events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SchemaList {
    /// The schema path of each event type.
    pub schemas: BTreeMap<String, String>,
}

/// A control message in an event stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StreamNote {
    /// The cursor to resume after.
    #[schema(value_type = String)]
    pub next: Cursor,
}

/// The history of a lease as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseHistory {
    /// One line for each event, in log order.
    pub lines: Vec<HistoryLine>,
    /// The cursor to resume after.
    #[schema(value_type = String)]
    pub next: Cursor,
}

/// The history of a lease as text, with its outages.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = LeaseHistory)]
pub struct HistoryWithOutages {
    /// One line for each event, in log order.
    pub lines: Vec<HistoryLine>,
    /// The cursor to resume after.
    #[schema(value_type = String)]
    pub next: Cursor,
    /// The latest outages that `/v1/sla` counts, oldest first. Every page has them all.
    #[serde(default)]
    pub outages: Vec<OutageView>,
}

/// An outage of a lease.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OutageView {
    /// When it began, in Unix milliseconds.
    pub from_ms: u64,
    /// Its duration; null while it lasts.
    pub down_ms: Option<u64>,
    /// A description of the fault that caused it.
    pub cause: String,
}

/// An event with its description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HistoryLine {
    /// Its position.
    #[schema(value_type = String)]
    pub cursor: Cursor,
    /// Its time, in Unix milliseconds.
    pub at_ms: u64,
    /// A one-sentence description.
    pub text: String,
    /// The event itself.
    pub event: CloudEvent,
    /// The name of the checkpoint that it commits or resumes from, if that is still known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<String>,
}
