//! Paging, shared by every list: `limit` and `cursor` in the query, `total` and `next` in the response.
//!
//! A cursor holds the sort key of the last item returned, so items that are added or removed between two requests shift no others.
//! Leases and the queue can be long, and build only the requested page. Every other endpoint returns its whole list, which
//! [`layer`] filters and pages as [`table`] describes.

pub(crate) mod layer;
pub(crate) mod table;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_client::wire::problem::code;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::problem::Failure;

/// Largest page of leases, of the queue and of transfers.
pub(crate) const PAGE_MAX: usize = 1_000;

/// Leases on a page when the request has no `limit`.
pub(crate) const PAGE_DEFAULT: usize = 100;
pub(crate) const STATUSES: [&str; 8] = [
    "pending",
    "placed",
    "starting",
    "active",
    "frozen",
    "migrating",
    "ending",
    "ended",
];

/// Encodes a position in the list named `list`.
pub(crate) fn encode(list: &str, position: &impl Serialize) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(&(list, position)).unwrap_or_default())
}

/// Decodes the `cursor` parameter, and rejects one that came from another list.
pub(crate) fn decode<T: DeserializeOwned>(list: &str, cursor: Option<&str>) -> Result<Option<T>, Failure> {
    let decode = |cursor| {
        let (list_name, position): (String, T) = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()?;
        (list_name == list).then_some(position)
    };
    let invalid = || {
        let detail = "invalid query parameter `cursor`: expected the `next` member of this list's previous page";
        Failure::new(StatusCode::BAD_REQUEST, code::CURSOR_INVALID, detail)
    };
    cursor.map(|cursor| decode(cursor).ok_or_else(invalid)).transpose()
}

/// Keeps the first `limit` items whose keys follow `after`, in order. Returns the key to continue from if more follow.
pub(crate) fn cut<K: Ord + Clone, T>(items: &mut Vec<(K, T)>, after: Option<&K>, limit: usize) -> Option<K> {
    items.retain(|(key, _)| after.is_none_or(|after| key > after));
    let more = items.len() > limit;
    if more {
        items.select_nth_unstable_by(limit, |one, other| one.0.cmp(&other.0));
        items.truncate(limit);
    }
    items.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    items.last().filter(|_| more).map(|(key, _)| key.clone())
}
