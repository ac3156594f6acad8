//! Caches the last encoded append request. Encoding copies every entry, and caught-up followers get identical requests.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use holdfast_storage::types::{LogId, Types, Vote};
use openraft::AsyncRuntime;
use openraft::raft::AppendEntriesRequest;

use super::last_log_id_of;
use crate::wire;

/// Identifies a request without its entries, since a log ID determines its entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CacheKey {
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    commit: Option<LogId>,
}

/// A single-entry cache shared by all replication streams.
#[derive(Debug, Default)]
pub(super) struct AppendCache(Mutex<Option<(CacheKey, Bytes)>>);

impl AppendCache {
    /// Encodes the request, or returns the cached bytes.
    pub(super) fn encode<RT: AsyncRuntime>(&self, request: &AppendEntriesRequest<Types<RT>>) -> Bytes {
        let key = CacheKey {
            vote: request.vote,
            prev: request.prev_log_id,
            last: last_log_id_of::<RT>(request),
            commit: request.leader_commit,
        };
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, bytes)) = cached.as_ref().filter(|(cached, _)| *cached == key) {
            return bytes.clone();
        }
        let bytes = wire::append(request);
        *cached = Some((key, bytes.clone()));
        bytes
    }
}

#[cfg(test)]
mod tests {
    use holdfast_storage::types::{Entry, LeaderId, Payload};

    use super::*;

    type Rt = openraft_rt_tokio::TokioRuntime;

    #[test]
    fn cached_encoding_matches_direct_encoding() {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let id = |index| LogId { leader_id, index };
        let request = |indexes: std::ops::Range<u64>, commit| AppendEntriesRequest::<Types<Rt>> {
            vote: Vote {
                leader_id,
                committed: true,
            },
            prev_log_id: indexes.start.checked_sub(1).map(id),
            leader_commit: Some(id(commit)),
            entries: indexes
                .map(|index| Entry {
                    log_id: id(index),
                    payload: Payload::Blank,
                })
                .collect(),
        };
        let cache = AppendCache::default();
        for request in [
            request(3..5, 2),
            request(3..5, 2),
            request(3..6, 2),
            request(4..6, 2),
            request(4..6, 3),
        ] {
            assert_eq!(cache.encode::<Rt>(&request), wire::append(&request));
        }
    }
}
