//! Resolves the model names in a request, such as `RTX 4090`, to those that the nodes report.
//!
//! This happens before a command is proposed, so the log holds only resolved names and no rule depends on the catalog.

use std::collections::BTreeMap;

use axum::extract::{FromRequest, Request};
use holdfast_client::wire::cluster::TariffView;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::options::WithOptions;
use holdfast_client::wire::pricing::{ComparisonOrder, PricingOrder};
use holdfast_client::wire::reservation::ReservationOrder;
use holdfast_client::wire::service::{ServiceOrder, ServiceUpdate};
use holdfast_client::wire::token::LimitsOrder;
use holdfast_proto::catalog::resolve;
use holdfast_proto::id::Name;
use holdfast_proto::tariff::{Price, Tariff};
use holdfast_storage::machine::state::State as Machine;
use serde::de::DeserializeOwned;

use crate::Api;
use crate::body::JsonBody;
use crate::problem::Failure;

/// Bounds the cost of one request. The state machine rejects longer lists anyway.
const MODELS_MAX: usize = holdfast_proto::limits::TENANT_LIMITS_MAX;
const PRICES_MAX: usize = 1_024;

/// A JSON body with its models resolved.
pub struct Resolved<T>(pub T);

/// A request that names models.
pub trait NamesModels {
    /// Replaces each model name with the name that the cluster uses.
    fn resolve(&mut self, state: &Machine);
}

impl<T: DeserializeOwned + NamesModels> FromRequest<Api> for Resolved<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, api: &Api) -> Result<Self, Failure> {
        let JsonBody(body) = JsonBody::<T>::from_request(request, api).await?;
        Ok(Self::new(api, body))
    }
}

impl<T: NamesModels> Resolved<T> {
    pub(crate) fn new(api: &Api, mut body: T) -> Self {
        body.resolve(&api.parts().committed.state());
        Self(body)
    }

    pub(crate) fn with_default_options<O: Default>(self) -> WithOptions<T, O> {
        WithOptions::new(self.0, O::default())
    }
}

impl<R: NamesModels, O> NamesModels for WithOptions<R, O> {
    fn resolve(&mut self, state: &Machine) {
        self.order.resolve(state);
    }
}

impl NamesModels for LeaseOrder {
    fn resolve(&mut self, state: &Machine) {
        resolve_list(&mut self.models, state);
        resolve_keys(&mut self.prefer_models, state);
    }
}

impl NamesModels for ServiceOrder {
    fn resolve(&mut self, state: &Machine) {
        self.instance.resolve(state);
    }
}

impl NamesModels for ServiceUpdate {
    fn resolve(&mut self, state: &Machine) {
        self.instance.iter_mut().for_each(|order| order.resolve(state));
    }
}

impl NamesModels for ReservationOrder {
    fn resolve(&mut self, state: &Machine) {
        resolve_list(&mut self.models, state);
        resolve_keys(&mut self.prefer_models, state);
    }
}

impl NamesModels for LimitsOrder {
    fn resolve(&mut self, state: &Machine) {
        // A limit that was stored under an alias must stay removable.
        let removed: Vec<_> = self
            .models
            .clone()
            .into_iter()
            .filter(|(_, limit)| limit.is_none())
            .collect();
        resolve_keys(&mut self.models, state);
        self.models.extend(removed);
    }
}

impl NamesModels for ComparisonOrder {
    fn resolve(&mut self, state: &Machine) {
        resolve_list(&mut self.models, state);
    }
}

impl NamesModels for TariffView {
    fn resolve(&mut self, state: &Machine) {
        self.tariff.resolve(state);
    }
}

impl NamesModels for PricingOrder {
    fn resolve(&mut self, state: &Machine) {
        self.tariff.resolve(state);
    }
}

impl NamesModels for Tariff {
    /// Clients send back the tariff that they read, so existing entries keep their names. A new entry under an alias
    /// replaces the existing one for that model and plan.
    fn resolve(&mut self, state: &Machine) {
        let prices = &mut self.prices;
        if prices.len() > PRICES_MAX {
            return;
        }
        let listed = state.tariffs.get(&state.cluster.tariff);
        let listed = listed.map_or(&[][..], |tariff| &tariff.prices);
        let exists = |price: &Price| {
            listed
                .iter()
                .any(|old| (&old.model, old.plan) == (&price.model, price.plan))
        };
        let (mut kept, mut added): (Vec<_>, Vec<_>) = prices.drain(..).partition(exists);
        let cluster_models = state.models();
        for price in &mut added {
            let resolved = resolve(&price.model, &cluster_models);
            if resolved != price.model {
                kept.retain(|old| (&old.model, old.plan) != (&resolved, price.plan));
                price.model = resolved;
            }
        }
        *prices = [kept, added].concat();
        prices.sort_by(|a, b| (&a.model, a.plan).cmp(&(&b.model, b.plan)));
    }
}

fn resolve_list(models: &mut Vec<Name>, state: &Machine) {
    if (1..=MODELS_MAX).contains(&models.len()) {
        let cluster_models = state.models();
        for requested in std::mem::take(models) {
            let resolved = resolve(&requested, &cluster_models);
            if !models.contains(&resolved) {
                models.push(resolved);
            }
        }
    }
}

/// Resolves a map's keys. An alias overrides an entry under the resolved name, such as one that `--work` adds.
fn resolve_keys<T>(by_model: &mut BTreeMap<Name, T>, state: &Machine) {
    if (1..=MODELS_MAX).contains(&by_model.len()) {
        let cluster_models = state.models();
        for requested in by_model.keys().cloned().collect::<Vec<_>>() {
            if let Some(value) = by_model.remove(&requested) {
                by_model.insert(resolve(&requested, &cluster_models), value);
            }
        }
    }
}
