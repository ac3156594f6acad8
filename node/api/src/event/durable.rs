//! Looks up the durable subscription that a request names.

use holdfast_proto::rejection::Rejection;
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_proto::tenant::Role;
use holdfast_storage::machine::state::{State as Machine, SubscriptionState};
use serde::Deserialize;

use crate::Api;
use crate::auth::Caller;
use crate::problem::Failure;
use crate::read::{fresh, stale};

/// The query parameter that selects a subscription's owner.
#[derive(Debug, Default, Deserialize)]
pub struct Owner {
    /// The tenant. Defaults to the caller's.
    pub owner: Option<String>,
}

impl Owner {
    /// Returns the key of this owner's subscription, if `caller` may access it.
    pub fn key(&self, caller: &Caller, name: &str) -> Result<SubscriptionKey, Failure> {
        let own = caller.tenant.clone().filter(|_| !caller.sees_all());
        let tenant = match &self.owner {
            None => own,
            Some(named) => Some(named.parse()?),
        };
        if caller.role != Role::Operator && tenant != caller.tenant {
            return Err(Failure::not_allowed(
                "this token cannot access that owner's subscriptions",
            ));
        }
        Ok(SubscriptionKey {
            tenant,
            subscription: name.parse()?,
        })
    }
}

/// Loads a subscription with a linearizable read, falling back to local state. A stale position only causes redelivery,
/// which readers must tolerate anyway.
pub async fn load(api: &Api, key: &SubscriptionKey) -> Result<SubscriptionState, Failure> {
    match fresh(api).await {
        Ok(reading) => find(&reading.state, key).cloned(),
        Err(failure) => find(&stale(api).state, key).cloned().map_err(|_| failure),
    }
}

pub(crate) fn find<'a>(state: &'a Machine, key: &SubscriptionKey) -> Result<&'a SubscriptionState, Failure> {
    let unknown = || {
        let subscription = key.subscription.clone();
        Failure::rejected(Rejection::SubscriptionUnknown { subscription }, None)
    };
    state.subscriptions.get(key).map(AsRef::as_ref).ok_or_else(unknown)
}

released_names!(event::durable);
