//! The allow-list of configuration keys in a support bundle.

use holdfast_api::support::Sources;
use serde_json::{Map, Value, json};

use crate::config::Config;

pub(super) fn sources(config: &Config) -> Sources {
    Sources {
        config: redacted(config),
        log: super::logging::history::text,
    }
}

fn redacted(config: &Config) -> Value {
    let (mut keys, default) = (Map::new(), Config::default());
    macro_rules! values {
        ($table:ident: $($key:ident)+) => {$(
            keys.insert(concat!(stringify!($table), ".", stringify!($key)).to_owned(), json!(config.$table.$key));
        )+};
    }
    values!(node: label zone bind host port lease_port bulk_port drills hold_upgrade);
    values!(devices: simulate ignore_nvlinks cpu_milli memory_mib);
    values!(workloads: scratch_mib image_mib idmapped_mounts snapshot_interval_ms);
    values!(rdma: fabric trusted devices);
    values!(api: in_flight_max streams_max header_timeout_ms request_timeout_ms);
    values!(tenant_limits: in_flight_max streams_max requests_per_second queued_leases_max queued_mib_max);
    values!(gateway: port threads body_mib_max spool_mib_max stop_seconds_max);
    values!(ssh: enabled port);
    values!(events: retention_days retention_mib telemetry_days telemetry_mib);
    values!(storage: segment_mib reserve_mib raft_directory);
    values!(log: filter json);
    keys.insert("data".to_owned(), json!(config.data.to_string_lossy()));
    keys.insert(
        "timing".to_owned(),
        json!(format!("{:?}", config.timing).to_lowercase()),
    );

    // These hold commands, URLs or credentials.
    macro_rules! presence {
        ($($table:ident)+) => {$(
            keys.insert(stringify!($table).to_owned(), json!((config.$table != default.$table).then_some("[redacted]")));
        )+};
    }
    presence!(proxy https oidc payments client email sensors maintenance checks backup webhooks);
    keys.into()
}
