//! Racks that cannot power all of their cards at once.
//!
//! Operators say it by labels: all nodes of a rack have the same `rack=r7`, and `rack-watts=40000` is what it may draw. In
//! pictures, free cards beyond that are dark: nobody is granted them. The one rule: the cards that can be granted, with those
//! that somebody has or has reserved, never draw more than their rack may, by the power limits that their drivers enforce,
//! or else those of their models in the catalog. A GPU with neither counts nothing.

use std::collections::BTreeMap;

use holdfast_proto::condition::Condition;
use holdfast_proto::id::Name;
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_storage::machine::State;

use crate::cluster_view::racks::{WATTS, bounds, darken_beside};
use crate::cluster_view::{Hold, Picture, Takes};
use crate::reason::most_fitting;
use crate::request;

/// Checks a node's label: one that bounds a rack has to say by how much.
///
/// # Errors
/// What it has to be.
pub fn check(key: &Name, value: &Name) -> Result<(), String> {
    match key.as_str() == WATTS && value.as_str().parse::<u64>().is_err() {
        true => Err(format!("{key} must be a number of watts, such as 40000; got {value}")),
        false => Ok(()),
    }
}

/// The most devices that an order could get if nobody had any, when some rack cannot power all of its cards; `None` when each can.
#[must_use]
pub fn most_ever(state: &State, request: &ResourceRequest, conditions: &[Condition]) -> Option<u32> {
    if !bounds(state) {
        return None;
    }
    let mut picture = Picture::of(state);
    for node in picture.nodes.values_mut() {
        (node.takes, node.grants) = (Takes::Work, BTreeMap::new());
        let well = node.devices.iter_mut().filter(|device| device.hold != Hold::Out);
        well.for_each(|device| device.hold = Hold::Free);
    }
    darken_beside(&mut picture, state, &|_, _| false);
    Some(most_fitting(
        &picture,
        &request::of_order(state, (request, conditions), Plan::OnDemand),
    ))
}
