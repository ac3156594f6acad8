//! The request deduplication table, which makes retries idempotent. When it is full, its heaviest users lose their
//! oldest entries.

use std::collections::BTreeMap;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::id::{NodeId, TokenId};
use holdfast_proto::limits::{REQUEST_MEMORY_MS, REQUESTS_REMEMBERED_MAX};
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;

use super::super::state::{RequestName, RequestOutcome, State};

impl State {
    /// Records a request's outcome, and evicts entries older than a day.
    pub(super) fn record_outcome(&mut self, record: &EventRecord) {
        let Some(key) = record.request else { return };
        let name = RequestName {
            id: key.id,
            principal: key.principal,
        };
        // The entry's first event creates the outcome. Later ones only add to its count.
        if record.cursor.sub > 0
            && let Some(outcome) = self.requests.get_mut(&name)
        {
            outcome.events += 1;
            return;
        }
        let rejection = match &record.event {
            Event::RequestRefused { rejection } => Some(Box::new(rejection.clone())),
            _ => None,
        };
        let outcome = RequestOutcome {
            index: record.cursor.index,
            events: 1,
            refused: rejection,
        };
        self.requests.insert(name, outcome);
        self.evict_requests(record.at, REQUESTS_REMEMBERED_MAX);
    }

    fn evict_requests(&mut self, at: Timestamp, capacity: usize) {
        let floor_ms = at.0.saturating_sub(REQUEST_MEMORY_MS);
        while let Some((&oldest, _)) = self.requests.first() {
            let full = self.requests.len() > capacity && self.cluster.level < version::TENANCY;
            if oldest.id.client_ms >= floor_ms && !full {
                break;
            }
            if full {
                // A request evicted early must be rejected as too old, or a late duplicate would be executed again.
                let floor = &mut self.cluster.requests_floor_ms;
                *floor = (*floor).max(oldest.id.client_ms);
            }
            self.requests.remove(&oldest);
        }
        if self.requests.len() > capacity {
            // Evict 10 % at a time, because each eviction scans the whole table.
            self.evict_requests_fairly(capacity - capacity / 10);
        }
    }

    /// Shrinks the table to the given size by max-min fairness: each owner keeps its newest requests, up to a common
    /// limit.
    fn evict_requests_fairly(&mut self, capacity: usize) {
        let mut by_principal: BTreeMap<u64, Vec<RequestName>> = BTreeMap::new();
        for name in self.requests.keys() {
            by_principal.entry(name.principal).or_default().push(*name);
        }
        let mut by_owner: BTreeMap<Option<Entity>, Vec<RequestName>> = BTreeMap::new();
        for (principal, names) in by_principal {
            by_owner.entry(self.requester_of(principal)).or_default().extend(names);
        }
        let mut owners = Vec::from_iter(by_owner);
        owners.sort_by_key(|(_, names)| names.len());
        let (mut remaining, count) = (capacity, owners.len());
        for (index, (owner, mut names)) in owners.into_iter().enumerate() {
            let kept = names.len().min(remaining / (count - index));
            remaining -= kept;
            names.sort_unstable();
            names.truncate(names.len() - kept);
            for name in &names {
                self.requests.remove(name);
            }
            // A token that no longer exists cannot repeat a request.
            if let Some((entity, newest)) = owner.zip(names.last()) {
                let mut fields = Fields::default();
                fields.requests_floor =
                    Some(Timestamp(newest.id.client_ms)).max(self.fields_of(&entity).requests_floor);
                self.set_fields(&FieldsSet { entity, fields });
            }
        }
    }

    /// Returns whose share of the table a principal uses: its tenant's, its node's or the operators'.
    fn requester_of(&self, principal: u64) -> Option<Entity> {
        let Some(access) = self.access_tokens.get(&TokenId(principal)) else {
            return self
                .nodes
                .contains_key(&NodeId(principal))
                .then_some(Entity::Node(NodeId(principal)));
        };
        let tenant = access
            .token
            .tenant
            .clone()
            .filter(|_| access.token.role != Role::Operator);
        Some(tenant.map_or(Entity::Cluster, Entity::Tenant))
    }

    /// Returns the client time up to which a principal's requests were evicted early.
    pub(in super::super) fn requests_floor_ms(&self, principal: u64) -> u64 {
        let own = self
            .requester_of(principal)
            .and_then(|owner| self.fields_of(&owner).requests_floor);
        own.map_or(0, |floor| floor.0).max(self.cluster.requests_floor_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_proto::id::RequestId;
    use holdfast_proto::tenant::Quota;

    use super::*;
    use crate::machine::state::{Access, Tenant};

    #[test]
    fn request_flood_evicts_only_its_own_tenant() {
        let mut state = State::default();
        state.cluster.level = version::TENANCY;
        for (token, tenant) in [(1, Some("red")), (2, Some("red")), (3, Some("blue")), (4, None)] {
            let role = tenant.map_or("operator", |_| "tenant");
            let json = serde_json::json!({
                "token": TokenId(token), "secret": "0".repeat(64), "role": role, "tenant": tenant, "note": "",
            });
            let (token, created) = (serde_json::from_value(json).unwrap(), Timestamp(0));
            let access = Access {
                token,
                created,
                revoked: false,
            };
            let quota = Quota { devices_max: 1 };
            state
                .tenants
                .insert(tenant.unwrap_or("default").parse().unwrap(), Tenant { quota, held: 0 });
            state.access_tokens.insert(access.token.token, Arc::new(access));
        }
        let mut remember = |principal, client_ms| {
            let outcome = RequestOutcome {
                index: 1,
                events: 1,
                refused: None,
            };
            let id = RequestId { client_ms, random: 0 };
            state.requests.insert(RequestName { id, principal }, outcome);
            state.evict_requests(Timestamp(1_000), 100);
        };
        // Tenant blue and the operator send 10 requests each. Then red floods the table, whose capacity is 100.
        (0..20).for_each(|at| remember(3 + at % 2, 900 + at));
        (0..500).for_each(|at| remember(1 + at % 2, 5_000 + at));

        let kept = |principal| state.requests.keys().filter(|name| name.principal == principal).count();
        assert_eq!((kept(3), kept(4)), (10, 10));
        assert!((70..=80).contains(&(kept(1) + kept(2))));
        let oldest_kept = 5_500 - (kept(1) + kept(2)) as u64;
        assert_eq!(
            [1, 2, 3, 4].map(|one| state.requests_floor_ms(one)),
            [oldest_kept - 1, oldest_kept - 1, 0, 0]
        );
    }
}
