//! The planner's input: a request together with its optional fields.

use std::ops::{Deref, DerefMut};

use holdfast_proto::fields::Fields;

use crate::plan::Ask;

/// An [`Ask`] and the lease's optional fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Demand<'a> {
    pub(crate) ask: Ask<'a>,
    pub(crate) fields: &'a Fields,
}

impl Demand<'_> {
    /// Devices that each node must provide, when the node count is fixed.
    pub(crate) fn per_node(&self) -> Option<u32> {
        let per_node = self.request.devices_min.checked_div(self.fields.nodes?)?;
        Some(per_node.max(1))
    }

    /// How many of a node's `available` devices are of use: with a fixed node count, the even share or none.
    pub(crate) fn usable(&self, available: u32) -> u32 {
        match self.per_node() {
            Some(per_node) if available < per_node => 0,
            per_node => per_node.unwrap_or(available),
        }
    }
}

impl<'a> From<Ask<'a>> for Demand<'a> {
    fn from(ask: Ask<'a>) -> Self {
        let fields = Fields::NONE;
        Self { ask, fields }
    }
}

impl<'a> Deref for Demand<'a> {
    type Target = Ask<'a>;

    fn deref(&self) -> &Ask<'a> {
        &self.ask
    }
}

impl<'a> DerefMut for Demand<'a> {
    fn deref_mut(&mut self) -> &mut Ask<'a> {
        &mut self.ask
    }
}
