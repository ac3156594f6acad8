//! Constructs each released request type as a caller does, so that a new field fails to compile.

use holdfast_proto as proto;

use super::*;

fn any<T>() -> T {
    unreachable!("only type-checked")
}

macro_rules! constructible {
    ($($($segment:ident)::+ { $($field:ident)* })*) => {
        $(let _ = || $($segment)::+ { $($field: any()),* };)*
    };
}

// Never add a field here: that breaks callers. Add an option instead; see "Add a lease option" in docs/contributing.md.
// A `*Order` type is the body of an API request.
#[test]
fn request_types_are_frozen() {
    constructible! {
        account::AddressOrder { address }
        account::BudgetOrder { amount_micros stop }
        account::CreditLimitOrder { amount_micros }
        account::StatusOrder { status }
        account::TransactionOrder { kind amount_micros currency reference note lease month }
        checkpoint::Migration { from }
        cluster::DrillOrder { term }
        cluster::NoteOrder { subject text }
        cluster::PreemptionOrder { run_ms }
        cluster::TariffView { tariff }
        fleet::MaintenanceOrder { nodes parallel deadline_ms timeout_ms }
        job::Control::Exec { command terminal }
        job::ImageOrder { variants }
        job::SecretOrder { value }
        job::Size { rows columns }
        job::UploadOrder { entries }
        lease::LeaseOrder { tenant kind label devices devices_max share_milli device_kind device_memory_mib_min
            compute_capability_min same_island device_ids labels reservation prefer_models prefer_zones models
            same_model single_node nodes cpu_milli_per_device memory_mib_per_device zones spread duration_ms start_by_ms
            plan spot_ceiling_micros cap_micros isolation priority grace_ms command environment folder checkpoints
            checkpoint_dir keep_checkpoints_ms resume_from retries rdma job }
        lease::LeaseRenewal { more_ms }
        lease::LeaseSize { devices }
        node::CordonOrder { reason }
        node::DrainOrder { deadline_ms reason }
        node::GradeOrder { grade reason }
        pricing::ComparisonOrder { tenant devices share_milli models duration_ms grace_ms checkpoints checkpoint_bytes
            keep_checkpoints_ms }
        pricing::PricingOrder { tariff policy effective_ms dry_run }
        reservation::ReservationOrder { tenant label from_ms duration_ms months devices models same_model single_node
            cpu_milli_per_device memory_mib_per_device zones spread device_kind device_memory_mib_min
            compute_capability_min same_island device_ids labels prefer_models prefer_zones }
        service::KeyOrder { note }
        service::RollbackOrder { revision }
        service::ServiceOrder { name instance health settings }
        service::ServiceUpdate { instance health settings }
        session::DevicePoll { device_code }
        subscription::Acknowledgement { through }
        subscription::SubscriptionOrder { name from topic kind lease tenant node }
        token::LimitsOrder { models micros_per_hour_max priority_max }
        token::TenantOrder { devices_max trusted }
        token::TokenOrder::Access { role tenant project note life_ms }
        token::TokenOrder::Join { role life_ms }
        token::TokenRequest { order uses }
        webhook::WebhookOrder { url subscription }
        holdfast_base::join::JoinRequest { token secret public_key label zone role address }
        proto::billing::policy::CommitmentTerm { months discount_ppm }
        proto::checkpoint::Chunk { digest bytes }
        proto::checkpoint::Shard { rank root bytes holders }
        proto::fleet::HealthPolicy { migrate idle_warn_ms idle_release_ms }
        proto::id::Cursor { index sub }
        proto::id::LeaseId { cell index }
        proto::image::Image { name archive pinned architectures variant }
        proto::image::Variant { reference compute_min compute_max cuda_min }
        proto::job::FileEntry { path mode modified_s link chunks }
        proto::job::Input { url path }
        proto::job::Job { upload image secrets inputs outputs checkpoint_mirror sync_interval volumes stdin split_output
            mpi bitstream }
        proto::job::Output { path url }
        proto::job::Volume { source target writable }
        proto::label::Label { key value }
        proto::service::HealthCheck { path start_timeout_ms }
        proto::service::Schedule { days from_minute until_minute time_zone instances }
        proto::service::ServiceSettings { instances_min instances_max target_concurrency concurrency_max
            scale_down_after_ms schedules queue_max queue_timeout_ms drain_timeout_ms model cap_micros until_ms }
        proto::tariff::Price { model plan micros_per_device_hour }
        proto::tariff::Tariff { version currency prices }
    }
}
