//! Builds commands from service actions and instance templates.

use super::{Command, CreateLeaseWith};
use crate::service::{InstanceTemplate, ServiceAction, ServiceName};

impl ServiceAction {
    /// Returns the command that applies it to a service.
    #[must_use]
    pub fn on(self, service: ServiceName) -> Command {
        Command::Service {
            service: Box::new(service),
            action: Box::new(self),
        }
    }
}

impl InstanceTemplate {
    /// Returns the command that requests the lease.
    #[must_use]
    pub fn command(self) -> Command {
        let (lease, conditions) = (self.lease, self.conditions);
        let base = match conditions.is_empty() {
            true => Command::CreateLease(Box::new(lease)),
            false => Command::CreateLeaseWith(Box::new(CreateLeaseWith { lease, conditions })),
        };
        base.with_fields(self.fields)
    }
}
