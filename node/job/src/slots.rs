//! Bounds how many operations of one kind run at once, on a node and for each tenant.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use holdfast_proto::id::TenantId;

use crate::lock;

const POLL: Duration = Duration::from_millis(10);

pub(crate) struct Slots {
    node_max: usize,
    tenant_max: usize,
    holders: Mutex<Vec<TenantId>>,
}

/// Held until it is dropped.
pub(crate) struct Slot<'a>(&'a Slots, TenantId);

impl Slots {
    pub(crate) const fn new(node_max: usize, tenant_max: usize) -> Self {
        Self {
            node_max,
            tenant_max,
            holders: Mutex::new(Vec::new()),
        }
    }

    /// Blocks until a slot is free, or `waiting` fails.
    pub(crate) fn take(&self, tenant: &TenantId, waiting: impl Fn() -> io::Result<()>) -> io::Result<Slot<'_>> {
        loop {
            let mut holders = lock(&self.holders);
            let own = holders.iter().filter(|holder| *holder == tenant).count();
            if holders.len() < self.node_max && own < self.tenant_max {
                holders.push(tenant.clone());
                return Ok(Slot(self, tenant.clone()));
            }
            drop(holders);
            waiting()?;
            std::thread::sleep(POLL);
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut holders = lock(&self.0.holders);
        if let Some(at) = holders.iter().position(|holder| *holder == self.1) {
            holders.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenant_cannot_take_every_slot() {
        let slots = Slots::new(3, 2);
        let take = |name: &str| slots.take(&name.parse().unwrap(), || Err(io::ErrorKind::TimedOut.into()));
        let (first, _second) = (take("blue").unwrap(), take("blue").unwrap());
        assert!(take("blue").is_err());
        let _third = take("red").unwrap();
        assert!(take("green").is_err());
        drop(first);
        assert!(take("green").is_ok());
    }
}
