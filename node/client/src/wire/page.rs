//! One page of a list.

use serde::{Deserialize, Serialize};

/// A list response, such as a [`LeaseList`](super::lease::LeaseList), with its paging members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    /// The items on this page.
    #[serde(flatten)]
    pub list: T,
    /// Matching items on all pages. Absent if the node predates paging; it then ignores most filters, too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
    /// The node stopped counting, so `total` is a lower bound.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub total_is_partial: bool,
    /// The `cursor` parameter for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
