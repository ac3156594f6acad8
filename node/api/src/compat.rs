//! Handlers with their signatures of release 5746a61, which `holdfast_node::api` exports. Each calls the current handler.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::TariffView;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::reservation::ReservationOrder;
use holdfast_client::wire::token::{LimitsOrder, TokenOrder, TokenRequest};

use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::order::alias::Resolved;
use crate::problem::Failure;
use crate::read::Reading;
use crate::subscription::SubscriptionContext;
use crate::{Api, cluster, lease, preview, quote, reservation, tenant, token, webhook};

/// Calls [`lease::create`].
pub async fn create_lease(
    api: State<Api>,
    caller: Caller,
    request: IdempotencyKey,
    JsonBody(order): JsonBody<LeaseOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    lease::create(api, caller, request, order).await
}

/// Calls [`quote::quote`].
pub async fn quote_lease(
    api: State<Api>,
    caller: Caller,
    JsonBody(order): JsonBody<LeaseOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    quote::quote(api, caller, order).await
}

/// Calls [`preview::preview`].
pub async fn preview_lease(
    api: State<Api>,
    caller: Caller,
    reading: Reading,
    JsonBody(order): JsonBody<LeaseOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    preview::preview(api, caller, reading, order).await
}

/// Calls [`reservation::create`].
pub async fn create_reservation(
    api: State<Api>,
    caller: Caller,
    request: IdempotencyKey,
    JsonBody(order): JsonBody<ReservationOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    reservation::create(api, caller, request, order).await
}

/// Calls [`reservation::quote`].
pub async fn quote_reservation(
    api: State<Api>,
    caller: Caller,
    JsonBody(order): JsonBody<ReservationOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    reservation::quote(api, caller, order).await
}

/// Calls [`cluster::set_tariff`].
pub async fn set_tariff(
    api: State<Api>,
    caller: Caller,
    request: IdempotencyKey,
    JsonBody(order): JsonBody<TariffView>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    cluster::set_tariff(api, caller, request, order).await
}

/// Calls [`tenant::limit`].
pub async fn limit_tenant(
    api: State<Api>,
    caller: Caller,
    request: IdempotencyKey,
    name: Path<String>,
    JsonBody(order): JsonBody<LimitsOrder>,
) -> Result<Response, Failure> {
    let order = Resolved::new(&api, order);
    tenant::limit(api, caller, request, name, order).await
}

/// Calls [`token::create`]. A join token admits one node.
pub async fn create_token(
    api: State<Api>,
    caller: Caller,
    request: IdempotencyKey,
    JsonBody(order): JsonBody<TokenOrder>,
) -> Result<Response, Failure> {
    token::create(api, caller, request, JsonBody(TokenRequest { order, uses: None })).await
}

/// Returns the status without the part that only operators may read, because the caller is unknown.
pub async fn cluster_status(State(api): State<Api>, reading: Reading) -> Result<Response, Failure> {
    Ok(reading.respond(&cluster::public_status(&api, &reading.state).await))
}

/// Calls [`webhook::rotate`] without an overlap: callers of this signature rely on the old secret ending at once.
pub async fn rotate_webhook(order: SubscriptionContext) -> Result<Response, Failure> {
    webhook::rotate(Query(webhook::Rotation { overlap_ms: Some(0) }), order).await
}

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (archive) => {
        #[doc(hidden)]
        pub use self::ArchivedLease as Archived;
    };
    (auth) => {
        #[doc(hidden)]
        pub use self::{AuthPolicy as Needs, bearer_token as shown, remaining_validity as holds_for, verify as judge};
    };
    (backend) => {
        #[doc(hidden)]
        pub use self::{CommittedState as Committed, ConsensusStatus as Standing};
    };
    (body) => {
        #[doc(hidden)]
        pub use self::{IdempotencyKey as Named, JsonBody as Posted};
    };
    (command) => {
        #[doc(hidden)]
        pub use self::{AppliedCommand as Done, dry_run as rehearse, issue_idempotent as issue_again};
        impl AppliedCommand {
            /// Released name of [`Self::respond`].
            #[doc(hidden)]
            pub fn answer(&self, status: StatusCode, body: &impl Serialize) -> Response {
                self.respond(status, body)
            }
        }
    };
    (delivery) => {
        #[doc(hidden)]
        pub use self::{WebhookSender as Outlet, sender as outlet};
    };
    (delivery::lifecycle) => {
        #[doc(hidden)]
        pub use self::DeliveryState as Course;
        impl DeliveryState {
            /// Released name of [`Self::reported`].
            #[doc(hidden)]
            pub fn told(&mut self) {
                self.reported()
            }
        }
    };
    (delivery::sender) => {
        #[doc(hidden)]
        pub use self::{HttpSender as HttpOutlet, WebhookSender as Outlet};
    };
    (dispatcher) => {
        #[doc(hidden)]
        pub use self::{BlockReason as Hindrance, block_reason as hindrance};
    };
    (event) => {
        #[doc(hidden)]
        pub use self::{StartPosition as Beginning, pacer as beat, resolve_request as asked};
    };
    (event::pacer) => {
        #[doc(hidden)]
        pub use self::Pacer as Beat;
        impl Pacer {
            /// Released name of [`Self::delay`].
            #[doc(hidden)]
            pub fn rest(&self, now_ms: u64, every: Duration) -> Duration {
                self.delay(now_ms, every)
            }
        }
    };
    (event::channel) => {
        #[doc(hidden)]
        pub use self::forward as carry;
    };
    (event::durable) => {
        #[doc(hidden)]
        pub use self::load as opened;
    };
    (event::filter) => {
        #[doc(hidden)]
        pub use self::FilterQuery as Wishes;
        impl Filter {
            /// Released name of [`Self::matching_tags`].
            #[doc(hidden)]
            pub fn judges_by_tag(&self) -> Option<&BTreeSet<u16>> {
                self.matching_tags()
            }
        }
    };
    (event::ring) => {
        #[doc(hidden)]
        pub use self::CachedEvent as Line;
    };
    (event::stream) => {
        #[doc(hidden)]
        pub use self::{CATCH_UP_CHUNKS_MAX as PIECES_MAX, StreamChunk as Piece, StreamFormat as Form};
    };
    (gzip) => {
        #[doc(hidden)]
        pub use self::compress_response as squeeze;
    };
    (log::follow) => {
        #[doc(hidden)]
        pub use self::{LogFollower as Follow, LogPosition as Place};
        impl LogFollower {
            /// Released name of [`Self::read_local`].
            #[doc(hidden)]
            pub async fn here(&self, rank: u32, epoch: Epoch, follow: bool) {
                self.read_local(rank, epoch, follow).await
            }
        }
    };
    (middleware) => {
        #[doc(hidden)]
        pub use self::instrument as bound;
    };
    (problem) => {
        impl Failure {
            /// Released name of [`Self::rejected`].
            #[doc(hidden)]
            pub fn refused(rejection: Rejection, index: Option<u64>) -> Self {
                Self::rejected(rejection, index)
            }

            /// Released name of [`Self::append_detail`].
            #[doc(hidden)]
            #[must_use]
            pub fn saying(self, more: &str) -> Self {
                self.append_detail(more)
            }
        }
    };
    (quote) => {
        #[doc(hidden)]
        pub use self::{check_rack_power as powered, explain_constraints as limited, quote_failure as unpriced};
    };
    (read) => {
        impl Reading {
            /// Released name of [`Self::respond`].
            #[doc(hidden)]
            pub fn answer(&self, body: &impl Serialize) -> Response {
                self.respond(body)
            }

            /// Released name of [`Self::add_headers`].
            #[doc(hidden)]
            pub fn mark(&self, response: &mut Response) {
                self.add_headers(response)
            }
        }
    };
    (read::past) => {
        #[doc(hidden)]
        pub use self::ReplayCache as Past;
    };
    (source) => {
        #[doc(hidden)]
        pub use self::IndexedSource as Indexed;
    };
    (subscription) => {
        #[doc(hidden)]
        pub use self::{
            SubscriptionContext as Order, SubscriptionTarget as Meant, build_subscription as ordered,
            lag_entries as behind, load as opened,
        };
    };
}
