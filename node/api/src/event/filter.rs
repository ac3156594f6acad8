//! Filters events by a subscriber's permissions, then by its query.
//!
//! Permissions are checked for each event. No filter, wildcard or position can widen them.

use std::collections::BTreeSet;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Cursor, LeaseId, Name, NodeId, TenantId};
use holdfast_proto::subscription::EventFilter;
use holdfast_proto::topic::Topic;
use holdfast_proto::version;
use holdfast_storage::machine::state::State as Machine;
use serde::Deserialize;

use crate::auth::Caller;
use crate::problem::Failure;

/// Maximum lease IDs tracked to attribute the events of archived leases. The oldest are evicted first.
const TENANT_LEASES_MAX: usize = 65_536;

/// Tags of acknowledgements and failed delivery attempts, which event delivery itself produces.
const BOOKKEEPING_TAGS: [u16; 2] = [56, 59];

/// Tags of periodic events: rollups, service metering and state hashes.
const ROLLUP: u16 = 36;
const SERVICE_METERED: u16 = 109;
const STATE_HASH: u16 = 37;

/// A tag that no event has.
const NO_TAG: u16 = u16::MAX;

/// Filter parameters. An event must match all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct FilterQuery {
    /// Comma-separated topics.
    pub topic: Option<String>,
    /// Comma-separated event types.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// A lease.
    pub lease: Option<String>,
    /// A tenant.
    pub tenant: Option<String>,
    /// A node.
    pub node: Option<String>,
}

/// One subscriber's permissions and filters.
#[derive(Debug, Clone)]
pub struct Filter {
    caller: Caller,
    topics: BTreeSet<Topic>,
    /// Tags of the types that are wanted; all when empty.
    types: BTreeSet<u16>,
    lease: Option<LeaseId>,
    tenant: Option<TenantId>,
    node: Option<NodeId>,
    /// Omit bookkeeping unless it is named by type. Otherwise each acknowledgement would be another event to
    /// acknowledge.
    no_bookkeeping: bool,
    /// The selected tenant's leases, learned from their request events.
    tenant_leases: BTreeSet<LeaseId>,
    /// The matching tags, if the tag alone decides and events need not be decoded.
    tags: Option<BTreeSet<u16>>,
    /// Newer events are omitted unless named by type: the reader could not decode them.
    reader_version: u32,
    /// The reader wants JSON that conforms strictly to CloudEvents.
    pub(super) strict: bool,
    /// A reader that starts at the oldest retained event expects no telemetry up to this position.
    pub(super) telemetry_from: Cursor,
}

fn volume_owner(event: &Event) -> Option<&TenantId> {
    let Event::FieldsSet(set) = event else { return None };
    match &set.entity {
        holdfast_proto::fields::Entity::Volume(volume) => Some(&volume.tenant),
        _ => Some(&set.fields.snapshots_of.as_ref()?.tenant),
    }
}

impl Filter {
    /// Builds a filter from query parameters.
    pub fn new(caller: Caller, query: &FilterQuery) -> Result<Self, Failure> {
        let wanted = filter(&caller, query)?;
        Ok(Self::of(caller, &wanted))
    }

    /// Builds a subscription's filter, with the reader's permissions.
    pub fn of_subscription(caller: Caller, wanted: &EventFilter) -> Self {
        let mut filter = Self::of(caller, wanted);
        filter.no_bookkeeping = true;
        filter.with_tags()
    }

    fn of(caller: Caller, wanted: &EventFilter) -> Self {
        // A type from a later release matches nothing.
        let tag = |name: &Name| kind(name.as_str()).map_or(NO_TAG, |(tag, _)| tag);
        let filter = Self {
            topics: wanted.topics.iter().copied().collect(),
            types: wanted.types.iter().map(tag).collect(),
            lease: wanted.lease,
            tenant: wanted.tenant.clone(),
            node: wanted.node,
            no_bookkeeping: false,
            tenant_leases: BTreeSet::new(),
            tags: None,
            reader_version: version::READER_DEFAULT,
            strict: false,
            telemetry_from: Cursor::default(),
            caller,
        };
        filter.with_tags()
    }

    /// Sets the newest cluster version whose events the reader can decode.
    pub(crate) fn for_reader(mut self, version: Option<u32>) -> Self {
        self.reader_version = self.reader_version.max(version.unwrap_or(0));
        self.with_tags()
    }

    /// Whether an event's content is too new for the reader, although its type is wanted.
    pub(super) fn is_too_new(&self, event: &Event) -> bool {
        event.reader_version() > self.reader_version.max(version::of_event_tag(event.tag()))
    }

    fn with_tags(mut self) -> Self {
        let needs_payload = self.lease.is_some() || self.tenant.is_some() || self.node.is_some();
        self.tags = (self.caller.sees_all() && !needs_payload).then(|| {
            let wanted = Event::TABLE
                .iter()
                .filter(|(tag, _, topic)| self.wants_kind(*tag, *topic));
            wanted.map(|(tag, ..)| *tag).collect()
        });
        self
    }

    /// Returns the matching tags, if the tag alone decides whether an event matches.
    pub fn matching_tags(&self) -> Option<&BTreeSet<u16>> {
        self.tags.as_ref()
    }

    /// Returns the caller whose permissions apply.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Whether the subscriber is shown this event.
    pub fn passes(&mut self, state: &Machine, record: &EventRecord) -> bool {
        self.track_new_lease(&record.event);
        self.may_see(state, record)
            && self.wants(state, record)
            && (!self.caller.is_member() || super::member::sees(&self.caller, state, record))
    }

    fn may_see(&self, state: &Machine, record: &EventRecord) -> bool {
        if self.caller.sees_all() {
            return true;
        }
        let Some(own) = &self.caller.tenant else { return false };
        if let Some(key) = record.event.subscription() {
            return key.tenant.as_ref() == Some(own);
        }
        if let Some((_, tenant)) = record.event.reservation() {
            return tenant == own;
        }
        match &record.event {
            event if let Some(tenant) = event.account() => tenant == own,
            event if let Some(service) = event.service() => service.tenant == *own,
            Event::TenantSet { tenant, .. } | Event::LimitsSet { tenant, .. } => tenant == own,
            // Not the policy, which names other tenants' discounts.
            Event::TariffSet(_)
            | Event::SpotPriceAnnounced(_)
            | Event::SpotPriceChanged(_)
            | Event::MonthClosed { .. } => true,
            event if let Some(tenant) = volume_owner(event) => tenant == own,
            // Checkpoints outlive the lease's record.
            Event::FieldsSet(set) if let Some(checkpoints) = &set.fields.checkpoints => checkpoints.tenant == *own,
            Event::RequestRefused { .. } | Event::RequestUnchanged { .. } => {
                record.request.is_some_and(|key| key.principal == self.caller.token.0)
            }
            event => event.lease().is_some_and(|lease| self.belongs(state, lease, own)),
        }
    }

    fn wants(&self, state: &Machine, record: &EventRecord) -> bool {
        let event = &record.event;
        self.wants_kind(event.tag(), event.topic())
            && !self.is_too_new(event)
            && self.lease.is_none_or(|lease| event.lease() == Some(lease))
            && self.node.is_none_or(|node| mentions(event, node))
            && self.tenant.as_ref().is_none_or(|tenant| match event {
                Event::TenantSet { tenant: owner, .. } | Event::LimitsSet { tenant: owner, .. } => owner == tenant,
                event if let Some(owner) = event.account() => owner == tenant,
                event if let Some(service) = event.service() => service.tenant == *tenant,
                event if let Some(owner) = volume_owner(event) => owner == tenant,
                event if event.reservation().is_some() => event.reservation().map(|(_, owner)| owner) == Some(tenant),
                event if event.subscription().is_some() => {
                    event.subscription().and_then(|key| key.tenant.as_ref()) == Some(tenant)
                }
                event => event.lease().is_some_and(|lease| self.belongs(state, lease, tenant)),
            })
    }

    /// Returns `floor`, up to which telemetry has expired, if a read from `after` to `last` crosses it and the filter
    /// names telemetry. The gap is reported there, after all earlier events, so that resuming at `floor` skips nothing.
    pub(crate) fn lost_telemetry(&self, floor: Cursor, after: Cursor, last: Option<Cursor>) -> Option<Cursor> {
        let is_named = !self.topics.is_empty() || !self.types.is_empty();
        let wants = |tag| is_named && self.lease.is_none() && self.wants_kind(tag, Topic::Telemetry);
        let is_crossed = after.max(self.telemetry_from) < floor && Some(floor) < last;
        let sees_gpus = self.caller.sees_all() && self.tenant.is_none();
        (is_crossed && ((wants(ROLLUP) && sees_gpus) || wants(SERVICE_METERED))).then_some(floor)
    }

    fn wants_kind(&self, tag: u16, topic: Topic) -> bool {
        (self.topics.is_empty() || self.topics.contains(&topic))
            && match self.types.is_empty() {
                true => {
                    version::of_event_tag(tag) <= self.reader_version
                        && !(self.no_bookkeeping && BOOKKEEPING_TAGS.contains(&tag))
                }
                false => self.types.contains(&tag),
            }
    }

    fn belongs(&self, state: &Machine, lease: LeaseId, tenant: &TenantId) -> bool {
        match state.leases.get(&lease) {
            Some(found) => found.requested.tenant == *tenant,
            None if let Some(array) = state.enclosing_array(lease) => array.template.requested.tenant == *tenant,
            None => self.tenant_leases.contains(&lease),
        }
    }

    /// Whether this is a telemetry or bookkeeping tag that the filter does not name.
    pub(crate) fn omits_as_routine(&self, tag: u16) -> bool {
        let is_routine = match tag {
            ROLLUP | SERVICE_METERED => !self.topics.contains(&Topic::Telemetry),
            _ => tag == STATE_HASH || BOOKKEEPING_TAGS.contains(&tag),
        };
        is_routine && !self.types.contains(&tag)
    }

    /// No event up to this position passes.
    pub(crate) fn earliest(&self) -> Cursor {
        self.lease.map_or_else(Cursor::default, |lease| Cursor {
            index: lease.index.saturating_sub(1),
            sub: u32::MAX,
        })
    }

    /// The only tenant whose events pass, if there is one.
    pub(crate) fn selected_tenant(&self) -> Option<&TenantId> {
        match self.caller.sees_all() {
            true => self.tenant.as_ref(),
            false => self.caller.tenant.as_ref(),
        }
    }

    /// Whether a lease's tenant decides if its events pass.
    pub(crate) fn depends_on_tenant_of(&self, lease: LeaseId) -> bool {
        self.selected_tenant().is_some() && self.lease.is_none_or(|wanted| wanted == lease)
    }

    fn track_new_lease(&mut self, event: &Event) {
        if let Event::LeaseRequested(requested) = event {
            self.record_tenant(requested.lease, &requested.tenant);
        }
    }

    /// Records the tenant of a lease, which may be archived.
    pub(crate) fn record_tenant(&mut self, lease: LeaseId, tenant: &TenantId) {
        if self.selected_tenant() == Some(tenant) {
            self.tenant_leases.insert(lease);
            if self.tenant_leases.len() > TENANT_LEASES_MAX {
                self.tenant_leases.pop_first();
            }
        }
    }
}

fn split_commas(text: &Option<String>) -> impl Iterator<Item = &str> {
    text.iter()
        .flat_map(|text| text.split(','))
        .filter(|word| !word.is_empty())
}

/// Parses filter parameters. Rejects a tenant that the caller may not see.
pub fn filter(caller: &Caller, query: &FilterQuery) -> Result<EventFilter, Failure> {
    let topics: BTreeSet<Topic> = split_commas(&query.topic).map(topic).collect::<Result<_, _>>()?;
    let types: BTreeSet<&str> = split_commas(&query.kind)
        .map(|text| kind(text).map(|(_, name)| name))
        .collect::<Result<_, _>>()?;
    let tenant: Option<TenantId> = query.tenant.as_deref().map(str::parse).transpose()?;
    if let Some(tenant) = tenant.as_ref().filter(|tenant| !caller.sees_common(tenant)) {
        return Err(Failure::not_allowed(format!(
            "this token cannot access tenant {tenant}"
        )));
    }
    Ok(EventFilter {
        topics: topics.into_iter().collect(),
        types: types.into_iter().map(str::parse).collect::<Result<_, _>>()?,
        lease: query.lease.as_deref().map(str::parse).transpose()?,
        tenant,
        node: query.node.as_deref().map(str::parse).transpose()?,
    })
}

/// Looks up an event type's tag and name. The CloudEvents prefix `holdfast.` is optional.
fn kind(text: &str) -> Result<(u16, &'static str), Failure> {
    let name = text.strip_prefix("holdfast.").unwrap_or(text);
    let found = Event::TABLE.iter().find(|(_, known, _)| *known == name);
    found.map(|(tag, name, _)| (*tag, *name)).ok_or_else(|| {
        let names: Vec<&str> = Event::TABLE.iter().map(|(_, name, _)| *name).collect();
        Failure::bad_request(format!(
            "unknown event type `{text}`; valid types: {}",
            names.join(", ")
        ))
    })
}

fn topic(text: &str) -> Result<Topic, Failure> {
    Topic::ALL
        .into_iter()
        .find(|topic| topic.name() == text)
        .ok_or_else(|| {
            let names: Vec<&str> = Topic::ALL.iter().map(|topic| topic.name()).collect();
            Failure::bad_request(format!("unknown topic; valid topics: {}", names.join(", ")))
        })
}

fn mentions(event: &Event, wanted: NodeId) -> bool {
    match event {
        Event::NodeJoined { spec, .. } => spec.node == wanted,
        Event::ReservationMade(made) => made.allocations.iter().any(|member| member.node == wanted),
        Event::PlacementCommitted { allocations, .. } | Event::ReservationMoved { allocations, .. } => {
            allocations.iter().any(|member| member.node == wanted)
        }
        Event::FieldsSet(set) => set.node() == Some(wanted),
        Event::HealthWarned(warning) => warning.node == wanted,
        Event::VotersChanged { voters } => voters.contains(&wanted),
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
        | Event::LeaseEvicted { node, .. }
        | Event::AllocationPrepared { node, .. }
        | Event::AllocationStarted { node, .. }
        | Event::LeaseFrozen { node, .. }
        | Event::LeaseThawed { node, .. }
        | Event::AllocationExited { node, .. }
        | Event::AllocationEnded { node, .. }
        | Event::DeviceGraded { node, .. }
        | Event::RollupReported { node, .. }
        | Event::ClockSuspected { node, .. } => *node == wanted,
        _ => false,
    }
}

released_names!(event::filter);
