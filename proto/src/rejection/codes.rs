//! Each rejection's stable code. Append only: the position decides the cluster version.

use super::Rejection;
use crate::version::{ACCOUNTING, BILLING, FIELDS, READER_DEFAULT, SERVICES, SHARDS, WORKSPACES};

macro_rules! rejection_table {
    ($($variant:ident $code:literal;)*) => {
        impl Rejection {
            /// Every stable code, for documentation and coverage checks.
            pub const CODES: &'static [&'static str] = &[$($code),*];

            /// Returns the stable code.
            #[must_use]
            pub fn code(&self) -> &'static str {
                match self { $(Self::$variant { .. } => $code,)* }
            }
        }
    };
}

rejection_table! {
    ClusterState "cluster-state";
    OriginNotAllowed "origin-not-allowed";
    RequestTooOld "request-too-old";
    RequestFromFuture "request-from-future";
    OutOfRange "out-of-range";
    NodeUnknown "node-unknown";
    NodeRemoved "node-removed";
    NodeExists "node-exists";
    LabelTaken "label-taken";
    NodeKeyMismatch "node-key-mismatch";
    IncarnationStale "incarnation-stale";
    GenerationStale "generation-stale";
    NodeState "node-state";
    NodeInUse "node-in-use";
    DeviceConflict "device-conflict";
    TokenUnknown "token-unknown";
    TokenExpired "token-expired";
    TokenUsed "token-used";
    TokenWrongSecret "token-wrong-secret";
    TokenRevoked "token-revoked";
    TokenWrongRole "token-wrong-role";
    TokenExists "token-exists";
    TenantUnknown "tenant-unknown";
    QuotaExceeded "quota-exceeded";
    ModelUnknown "model-unknown";
    CannotFit "cannot-fit";
    PriceUnknown "price-unknown";
    LeaseUnknown "lease-unknown";
    LeaseState "lease-state";
    EpochStale "epoch-stale";
    AttemptStale "attempt-stale";
    NotAMember "not-a-member";
    PlacementConflict "placement-conflict";
    RenewalStale "renewal-stale";
    NotDue "not-due";
    CheckpointStale "checkpoint-stale";
    EraStale "era-stale";
    StateDiverged "state-diverged";
    LevelNotNext "level-not-next";
    TimeBackwards "time-backwards";
    SubscriptionUnknown "subscription-unknown";
    SubscriptionExists "subscription-exists";
    SubscriptionsFull "subscriptions-full";
    AcknowledgedBeyond "acknowledged-beyond";
    ModelQuotaExceeded "model-quota-exceeded";
    SpendQuotaExceeded "spend-quota-exceeded";
    WebhookUnknown "webhook-unknown";
    ReservationUnknown "reservation-unknown";
    ReservationConflict "reservation-conflict";
    DevicesReserved "devices-reserved";
    FieldUnexpected "field-unexpected";
    NodesUneven "nodes-uneven";
    NodesTooFew "nodes-too-few";
    CheckpointUnknown "checkpoint-unknown";
    CheckpointsInUse "checkpoints-in-use";
    CheckpointSuperseded "checkpoint-superseded";
    FabricTooSmall "fabric-too-small";
    LeaseNotRunning "lease-not-running";
    ReferenceUsed "reference-used";
    AccountBlocked "account-blocked";
    ServiceUnknown "service-unknown";
    ServiceExists "service-exists";
    ReplicasNeeded "replicas-needed";
    VolumeUnknown "volume-unknown";
    VolumeConflict "volume-conflict";
    Customer "customer";
    Gate "gate";
}

/// Returns the version that a reader needs to decode a rejection.
pub(crate) fn reader_version(code: &str) -> u32 {
    // The ranges are row indexes in the table above.
    match Rejection::CODES.iter().position(|known| *known == code) {
        Some(..50) => READER_DEFAULT,
        Some(50..53) => FIELDS,
        Some(53..58) => SHARDS,
        Some(58..60) => BILLING,
        Some(60..62) => SERVICES,
        Some(62) => ACCOUNTING,
        Some(63..65) => WORKSPACES,
        Some(65) => crate::version::SELF_SERVICE,
        Some(66) => crate::version::ARRAYS,
        Some(67..) | None => u32::MAX,
    }
}
