//! Adds to the OpenAPI document the rules that the Rust types do not express: patterns, ranges and lengths.

use holdfast_client::wire::account::NoticeView;
use holdfast_client::wire::options::{
    ComparisonOptions, LeaseOptions, RerunOptions, ServiceRequestOptions, TenantOptions, TopUpOptions,
    TransactionOptions,
};
use holdfast_client::wire::pricing::{CHECKPOINT_BYTES_MAX, CHECKPOINTS_MAX};
use holdfast_proto::billing::account::REFERENCE_BYTES_MAX;
use holdfast_proto::billing::money::WHOLE_PPM;
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::{COMMITMENT_MONTHS_MAX, DUE_DAYS_MAX, FREE_GRACE, LOST_WORK_MAX, SLA_TIERS_MAX};
use holdfast_proto::billing::terms::SERVICE_NOTICE_MAX;
use holdfast_proto::checkpoint::{RETENTION_MAX, RETRIES_MAX};
use holdfast_proto::condition::{PREFERRED_MAX, WEIGHT_MAX};
use holdfast_proto::gate::DEPENDENCIES_MAX;
use holdfast_proto::id::{ClusterId, Cursor, DeviceId, Digest, LeaseId, Name, NodeId, ReservationId, TokenId};
use holdfast_proto::image::VARIANTS_MAX;
use holdfast_proto::job::{CHUNK_BYTES, FILES_MAX, PATHS_MAX};
use holdfast_proto::label::{LABELS_MAX, Label};
use holdfast_proto::limits::{
    CAP_MICROS_MAX, DEVICE_MILLI, DRAIN_MS_MAX, JOIN_TOKEN_USES_MAX, LEASE_DEVICES_MAX, LEASE_DURATION_MS_MAX,
    LEASE_DURATION_MS_MIN, NAME_BYTES_MAX, REQUEST_MODELS_MAX, REUSABLE_JOIN_TOKEN_MS_MAX, STORAGE_BYTES_MAX,
    TENANT_LIMITS_MAX, TEXT_BYTES_MAX, WORKLOAD_WORDS_MAX,
};
use holdfast_proto::link::{DEFAULT_IMAGES_MAX, PORTS_MAX};
use holdfast_proto::node::NodeRole;
use holdfast_proto::preemption::{RUN_MS_MAX, RUN_MS_MIN};
use holdfast_proto::reservation::{AHEAD_MS_MAX, RESERVATIONS_MAX, WINDOW_MS_MAX, WINDOW_MS_MIN};
use holdfast_proto::service::{CONCURRENCY_MAX, INSTANCES_MAX, ORIGINS_MAX, SCHEDULES_MAX, TIMEOUT_MAX};
use holdfast_proto::setting::{SECRET_BYTES_MAX, SECRETS_MAX};
use holdfast_proto::stall::TIMEOUTS;
use holdfast_proto::tariff::Tariff;
use holdfast_proto::tenant::Role;
use holdfast_proto::volume::KEEP_UNPAID;
use holdfast_proto::webhook::URL_BYTES_MAX;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::list::STATUSES;
use crate::parameter::{Kind, POSITION};

/// Schemas (space-separated), properties (space-separated), and the keywords to add to each.
type Rule = (&'static str, &'static str, Value);

/// The requests that select GPUs. A schema named `...Order` is a request body.
const ORDERS: &str = "LeaseOrder ReservationOrder";

fn range(minimum: u64, maximum: impl Serialize) -> Value {
    json!({ "minimum": minimum, "maximum": maximum })
}

fn schema_ref(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// Free text: bounded, and without control characters.
fn text() -> Value {
    json!({ "maxLength": TEXT_BYTES_MAX, "pattern": r"^[^\x00-\x1f\x7f-\x9f]*$" })
}

/// The schema of a GPU model name. Vendor spellings are accepted too.
fn model() -> Value {
    json!({ "type": "string", "maxLength": NAME_BYTES_MAX, "pattern": "^[A-Za-z0-9]([A-Za-z0-9 _.:+-]*[A-Za-z0-9])?$" })
}

/// The numeric literals duplicate private limits of the state machine. A test checks every range against the state
/// machine.
#[rustfmt::skip]
fn lease_rules() -> Vec<Rule> {
    let no_nul = json!({ "type": "string", "pattern": r"^[^\x00]*$" });
    let weight = json!({ "type": "integer", "minimum": 1, "maximum": WEIGHT_MAX });
    vec![
        ("LeaseOrder", "devices", range(0, LEASE_DEVICES_MAX)),
        ("ReservationOrder LeaseSize", "devices", range(1, LEASE_DEVICES_MAX)),
        ("LeaseOrder", "devices_max nodes", range(1, LEASE_DEVICES_MAX)),
        ("LeaseOrder", "share_milli", range(1, DEVICE_MILLI - 1)),
        (ORDERS, "compute_capability_min", range(0, u16::MAX)),
        (ORDERS, "cpu_milli_per_device", range(0, 1_000_000)),
        (ORDERS, "memory_mib_per_device", range(0, 16 << 20)),
        ("ComparisonOrder", "cpu_milli_per_device", range(0, 1_000_000)),
        ("ComparisonOrder", "memory_mib_per_device", range(0, 16 << 20)),
        ("TenantOrder", "storage_bytes_max", range(0, STORAGE_BYTES_MAX)),
        ("TenantOrder", "reclaim_wait_ms", range(0, holdfast_proto::guarantee::RECLAIM_WAITS.end().0)),
        ("LeaseOrder", "entrypoint", text()),
        (ORDERS, "models zones", json!({ "maxItems": REQUEST_MODELS_MAX, "uniqueItems": true })),
        (ORDERS, "labels", json!({ "maxItems": LABELS_MAX, "uniqueItems": true })),
        (ORDERS, "device_ids", json!({ "maxItems": LEASE_DEVICES_MAX })),
        (ORDERS, "prefer_models prefer_zones",
            json!({ "maxProperties": PREFERRED_MAX, "propertyNames": schema_ref("Name"), "additionalProperties": weight })),
        (ORDERS, "prefer_models", json!({ "propertyNames": model() })),
        (ORDERS, "models", json!({ "items": model() })),
        ("LeaseOrder", "duration_ms", range(LEASE_DURATION_MS_MIN, LEASE_DURATION_MS_MAX)),
        ("LeaseRenewal", "more_ms", range(LEASE_DURATION_MS_MIN, LEASE_DURATION_MS_MAX)),
        ("ReservationOrder", "duration_ms", range(WINDOW_MS_MIN, WINDOW_MS_MAX)),
        ("LeaseOrder", "cap_micros", range(1, CAP_MICROS_MAX)),
        ("LeaseOrder", "priority", range(0, u8::MAX)),
        ("LeaseOrder", "grace_ms", range(0, 3_600_000)),
        ("LeaseOrder", "retries", range(0, RETRIES_MAX)),
        ("LeaseOrder", "failover_after_ms", range(0, holdfast_proto::failover::WAIT_MAX)),
        ("LeaseOrder", "stall_ms", range(TIMEOUTS.start().0, TIMEOUTS.end().0)),
        ("LeaseOrder", "keep_checkpoints_ms", range(0, RETENTION_MAX)),
        ("LeaseOrder", "command", json!({ "maxItems": WORKLOAD_WORDS_MAX, "items": no_nul })),
        ("LeaseOrder", "command", json!({ "prefixItems": [{ "type": "string", "pattern": r"^[^\x00]+$" }] })),
        ("LeaseOrder", "environment", json!({ "propertyNames": { "pattern": r"^[^=\x00]+$" }, "additionalProperties": no_nul })),
        ("LeaseOrder", "folder", json!({ "pattern": r"^/[^\x00]*$", "maxLength": TEXT_BYTES_MAX })),
        ("LeaseOrder", "checkpoint_dir", text()),
        ("LeaseView DrainLease", "status", json!({ "enum": STATUSES })),
        ("Job", "inputs outputs volumes", json!({ "maxItems": PATHS_MAX })),
        ("Job", "secrets", json!({ "maxItems": SECRETS_MAX, "items": Kind::Variable.schema() })),
        ("Job", "sync_interval", range(1_000, 86_400_000)),
        ("Job", "checkpoint_mirror", json!({ "pattern": "^s3://" })),
        ("MirrorOrder", "url", json!({ "pattern": r"^s3://[A-Za-z0-9][A-Za-z0-9._-]*(/[^\x00-\x1f\x7f-\x9f]*)?$", "maxLength": TEXT_BYTES_MAX })),
        ("Input Output", "url", json!({ "pattern": "^s3://" })),
        ("Input Output FileEntry", "path", json!({ "pattern": r"^[^/\x00][^\x00]*$" })),
        ("Volume", "source", text()),
        ("Volume", "target", json!({ "pattern": r"^/[^\x00-\x1f\x7f-\x9f]+$" })),
        ("UploadOrder", "entries", json!({ "maxItems": FILES_MAX })),
        ("FileEntry", "chunks", json!({ "items": { "allOf": [schema_ref("Chunk"), { "properties": { "bytes": range(1, CHUNK_BYTES) } }] } })),
    ]
}

#[rustfmt::skip]
fn array_rules() -> Vec<Rule> {
    vec![
        ("LeaseOrder", "array", json!({ "pattern": r"^[0-9\s,:%+\[\]-]*$" })),
        ("LeaseOrder", "after after_any", json!({ "maxItems": DEPENDENCIES_MAX })),
        ("LeaseOrder", "lease_inputs", json!({ "maxItems": PATHS_MAX })),
        ("LeaseOrder", "matrix", json!({ "maxItems": 32 })),
        ("MatrixAxis", "name", Kind::Variable.schema()),
        ("MatrixAxis", "values", json!({ "minItems": 1, "maxItems": 4_096, "items": { "type": "string", "pattern": r"^[^\x00]*$" } })),
        ("LeaseInput", "path destination", json!({ "pattern": r"^[^/\x00][^\x00]*$" })),
        ("Rerun", "duration_ms", range(LEASE_DURATION_MS_MIN, LEASE_DURATION_MS_MAX)),
        ("Rerun", "cap_micros", range(1, CAP_MICROS_MAX)),
        ("Rerun", "memory_mib_per_device", range(0, 16 << 20)),
        ("Rerun", "running_max", range(1, u32::MAX)),
    ]
}

#[rustfmt::skip]
fn pricing_rules() -> Vec<Rule> {
    let mut tax_id = text();
    tax_id["type"] = json!("string");
    let by_tenant = json!({ "propertyNames": schema_ref("Name"), "additionalProperties": { "type": "integer", "minimum": 0, "maximum": WHOLE_PPM } });
    vec![
        ("ReservationOrder CommitmentTerm", "months", range(1, COMMITMENT_MONTHS_MAX)),
        ("CommitmentTerm", "discount_ppm", range(0, WHOLE_PPM)),
        ("CpuTerms", "core_micros_per_hour gib_micros_per_hour", range(0, 1_000_000_000_000_u64)),
        ("CpuTerms", "leases_max", range(0, u32::MAX)),
        ("ComparisonOrder", "devices", range(0, LEASE_DEVICES_MAX)),
        ("ComparisonOrder", "share_milli", range(1, DEVICE_MILLI - 1)),
        ("ComparisonOrder", "models", json!({ "maxItems": REQUEST_MODELS_MAX, "items": model() })),
        ("ComparisonOrder", "duration_ms", range(LEASE_DURATION_MS_MIN, LEASE_DURATION_MS_MAX)),
        ("ComparisonOrder", "grace_ms", range(0, 3_600_000)),
        ("ComparisonOrder", "checkpoints", range(0, CHECKPOINTS_MAX)),
        ("ComparisonOrder", "checkpoint_bytes", range(0, CHECKPOINT_BYTES_MAX)),
        ("ComparisonOrder", "keep_checkpoints_ms", range(0, RETENTION_MAX)),
        ("BillingPolicy", "storage_micros_per_gb_month transfer_micros_per_gb", range(0, 1_000_000_000_000_u64)),
        ("BillingPolicy", "minimum stop_notice", range(0, 86_400_000)),
        ("BillingPolicy", "grace_max", range(FREE_GRACE.0, 3_600_000)),
        ("BillingPolicy", "spot_notice", range(1_000, 86_400_000)),
        ("BillingPolicy", "reclaim_notice", range(0, 3_600_000)),
        ("BillingPolicy", "tax_ppm sla_objective_ppm", range(0, WHOLE_PPM)),
        ("BillingPolicy", "sla_tiers", json!({ "maxItems": SLA_TIERS_MAX })),
        ("SlaTier", "below_ppm", range(1, WHOLE_PPM)),
        ("SlaTier", "credit_ppm", range(0, WHOLE_PPM)),
        ("BillingPolicy", "keep_unpaid", range(KEEP_UNPAID.start().0, KEEP_UNPAID.end().0)),
        ("BillingPolicy", "service_notice", range(0, SERVICE_NOTICE_MAX.0)),
        ("ReservationTerms", "shortest", range(WINDOW_MS_MIN, WINDOW_MS_MAX)),
        ("ReservationTerms", "ahead_max", range(0, AHEAD_MS_MAX)),
        ("ReservationTerms", "per_tenant", json!({ "minimum": 0, "maximum": RESERVATIONS_MAX })),
        ("BillingPolicy", "lost_work_max", range(0, LOST_WORK_MAX.0)),
        ("BillingPolicy", "new_tenant_credit_limit_micros", range(0, CAP_MICROS_MAX)),
        ("BillingPolicy", "new_tenant_devices_max", range(0, u32::MAX)),
        ("BillingPolicy", "due_days", range(0, DUE_DAYS_MAX)),
        ("BillingPolicy", "tenant_tax_ids", json!({ "propertyNames": schema_ref("Name"), "additionalProperties": tax_id })),
        ("BillingPolicy", "keep_months", range(1, u32::MAX)),
        ("BillingPolicy", "discounts tenant_tax", by_tenant),
        ("BillingPolicy", "tax_name seller_tax_id time_zone first_invoice_number", text()),
        ("BillingPolicy", "seller", json!({ "maxLength": TEXT_BYTES_MAX, "pattern": r"^[^\x00-\x09\x0b-\x1f\x7f-\x9f]*$" })),
    ]
}

#[rustfmt::skip]
fn service_rules() -> Vec<Rule> {
    vec![
        ("ServiceSettings", "instances_min instances_max", range(0, INSTANCES_MAX)),
        ("ServiceSettings", "target_concurrency concurrency_max", range(1, CONCURRENCY_MAX)),
        ("ServiceSettings", "queue_max", range(0, CONCURRENCY_MAX)),
        ("ServiceSettings", "scale_down_after_ms queue_timeout_ms drain_timeout_ms", range(1_000, TIMEOUT_MAX)),
        ("ServiceSettings", "cap_micros", range(1, CAP_MICROS_MAX)),
        ("ServiceSettings", "schedules", json!({ "maxItems": SCHEDULES_MAX })),
        ("ServiceSettings", "model", text()),
        ("ServiceOrder ServiceUpdate", "probation_ms", range(0, TIMEOUT_MAX)),
        ("ServiceOrder ServiceUpdate", "latency_goal_ms", range(1, TIMEOUT_MAX)),
        ("ServiceOrder ServiceUpdate", "origins", json!({ "maxItems": ORIGINS_MAX, "items": { "type": "string", "pattern": r"^(\*|[a-z0-9:.\[\]-]+://[a-z0-9:.\[\]-]+)$" } })),
        ("Schedule", "days", range(1, 0x7f)),
        ("Schedule", "from_minute", range(0, 1_439)),
        ("Schedule", "until_minute", range(0, 1_440)),
        ("Schedule", "instances", range(1, INSTANCES_MAX)),
        ("HealthCheck", "path", json!({ "pattern": "^/[!-~]*$", "maxLength": TEXT_BYTES_MAX })),
        ("HealthCheck", "start_timeout_ms", range(1_000, TIMEOUT_MAX)),
        ("KeyOrder", "note", text()),
        ("KeyOrder", "requests_per_minute", range(1, u32::MAX)),
        ("KeyOrder", "life_ms tokens_max", json!({ "minimum": 1 })),
    ]
}

#[rustfmt::skip]
fn link_rules() -> Vec<Rule> {
    vec![
        ("LeaseOrder", "ports public_ports templates", json!({ "maxItems": PORTS_MAX })),
        ("LeaseOrder", "ports public_ports", json!({ "items": { "type": "integer", "minimum": 1, "maximum": u16::MAX } })),
        ("AppTemplate", "port", range(1, u16::MAX)),
        ("AppTemplate", "title", json!({ "maxLength": 63 })),
        ("AppTemplate", "command setup", json!({ "maxLength": 4_096, "pattern": r"^[^\x00]*$" })),
        ("AppTemplate", "command", json!({ "minLength": 1 })),
        ("AppTemplate", "default_for", json!({ "maxItems": DEFAULT_IMAGES_MAX })),
    ]
}

#[rustfmt::skip]
fn customer_rules() -> Vec<Rule> {
    vec![
        ("BillingPolicy", "new_tenant_storage_bytes_max", range(0, holdfast_proto::limits::STORAGE_BYTES_MAX)),
        ("BillingPolicy", "trial_credit_micros", range(0, CAP_MICROS_MAX)),
        ("Storefront", "sign_ups_per_hour", range(1, u32::MAX)),
        ("Storefront", "name", json!({ "pattern": r"^\s*[^\x00-\x1f\x7f-\x9f]{0,80}\s*$" })),
        ("BrandingChange", "headline", json!({ "pattern": r"^\s*[^\x00-\x1f\x7f-\x9f]{0,120}\s*$" })),
        ("MailTestOrder", "to", json!({ "pattern": ".@." })),
        ("ContactOrder", "email", json!({ "pattern": ".@." })),
    ]
}

fn rules() -> impl Iterator<Item = Rule> {
    [
        lease_rules(),
        array_rules(),
        cluster_rules(),
        customer_rules(),
        link_rules(),
        pricing_rules(),
        service_rules(),
    ]
    .into_iter()
    .flatten()
}

#[rustfmt::skip]
fn cluster_rules() -> Vec<Rule> {
    let mut rules = vec![
        ("CordonOrder DrainOrder GradeOrder", "reason", text()),
        ("DrainOrder", "deadline_ms", range(0, DRAIN_MS_MAX)),
        ("NoteOrder", "subject", schema_ref("Name")),
        ("NoteOrder", "text", text()),
        ("PreemptionOrder", "run_ms", range(RUN_MS_MIN, RUN_MS_MAX)),
        ("TariffView", "tariff", schema_ref("Tariff")),
        ("Tariff", "currency", json!({ "pattern": "^[A-Z]{3}$" })),
        ("Tariff", "prices", json!({ "maxItems": 1_024 })),
        ("Price", "model", model()),
        ("Price", "micros_per_device_hour", range(0, 1_000_000_000_000_u64)),
        ("LimitsOrder", "models", json!({ "maxProperties": TENANT_LIMITS_MAX, "propertyNames": model() })),
        ("LimitsOrder", "micros_per_hour_max", range(0, CAP_MICROS_MAX)),
        ("LimitsOrder", "priority_max", range(0, u8::MAX)),
        ("CreditLimitOrder BudgetOrder", "amount_micros", range(0, CAP_MICROS_MAX)),
        ("AddressOrder", "address", json!({ "maxLength": TEXT_BYTES_MAX, "pattern": r"^[^\x00-\x09\x0b-\x1f\x7f-\x9f]*$" })),
        ("MemberOrder", "budget_micros", range(0, CAP_MICROS_MAX)),
        ("MemberOrder", "devices_max", range(0, u32::MAX)),
        ("TransactionOrder", "amount_micros", range(1, CAP_MICROS_MAX)),
        ("TransactionOrder", "currency", json!({ "pattern": "^[A-Z]{3}$" })),
        ("TransactionOrder", "reference note", text()),
        ("TransactionOrder", "reference", json!({ "minLength": 1, "maxLength": REFERENCE_BYTES_MAX })),
        ("TokenOrder/oneOf/0", "role", schema_ref("NodeRole")),
        ("TokenOrder/oneOf/0", "life_ms", range(1, REUSABLE_JOIN_TOKEN_MS_MAX)),
        ("TokenOrder/oneOf/0", "uses", range(1, JOIN_TOKEN_USES_MAX)),
        ("TokenOrder/oneOf/1", "role", schema_ref("Role")),
        ("TokenOrder/oneOf/1", "tenant project", schema_ref("Name")),
        ("TokenOrder/oneOf/1", "note", text()),
        ("SshKeyOrder", "public_key", json!({ "pattern": r"(ssh|ecdsa)-\S+\s+AAAA" })),
        ("SecretOrder", "value", json!({ "maxLength": SECRET_BYTES_MAX, "pattern": r"^[^\x00]*$" })),
        ("ImageOrder", "variants", json!({ "maxItems": VARIANTS_MAX })),
        ("Variant", "reference", json!({ "minLength": 1 })),
        ("Variant", "reference", text()),
        ("Variant", "compute_min compute_max cuda_min", range(0, u16::MAX)),
        ("WebhookOrder", "url", json!({ "pattern": "^https?://[!-~]+$", "maxLength": URL_BYTES_MAX })),
    ];
    for property in ["from", "topic", "type", "lease", "tenant", "node"] {
        rules.extend(Kind::of("/v1/subscriptions", property).map(|kind| ("SubscriptionOrder", property, kind.schema())));
    }
    rules
}

fn register<T: ToSchema>(schemas: &mut Value) -> &mut Value {
    let mut parts = Vec::new();
    T::schemas(&mut parts);
    for (name, schema) in parts {
        if schemas[&name].is_null() {
            schemas[name] = json!(schema);
        }
    }
    let schema = &mut schemas[T::name().as_ref()];
    *schema = json!(T::schema());
    schema
}

/// Refines `components/schemas`, and adds those that parameters and rules refer to.
pub(super) fn apply(schemas: &mut Value) {
    register::<Tariff>(schemas);
    register::<NodeRole>(schemas);
    register::<Role>(schemas);
    register::<Name>(schemas);
    let hex = |count: &str| format!("[0-9a-fA-F]{{{count}}}");
    let uuid = ["8", "4", "4", "4", "12"].map(hex).join("-?");
    let pattern = |schema: &mut Value, pattern: &str| schema["pattern"] = json!(format!("^{pattern}$"));
    pattern(register::<LeaseId>(schemas), r"(lease-)?([0-9]{1,9}\.)?[0-9]{1,19}");
    pattern(register::<ReservationId>(schemas), "(reservation-)?[0-9]{1,19}");
    pattern(register::<NodeId>(schemas), &format!("n-{}", hex("1,16")));
    pattern(register::<TokenId>(schemas), &format!("tok-{}", hex("1,16")));
    pattern(register::<DeviceId>(schemas), &format!("(GPU-|MIG-)?{uuid}"));
    pattern(register::<ClusterId>(schemas), &hex("32"));
    pattern(register::<Digest>(schemas), &hex("64"));
    pattern(register::<Cursor>(schemas), POSITION);
    pattern(
        register::<Month>(schemas),
        "(19[7-9][0-9]|[2-9][0-9]{3})-(0?[1-9]|1[0-2])",
    );
    register::<Label>(schemas);
    let name = schemas["Name"]["pattern"].as_str().unwrap_or("[^=]+");
    let name = name.trim_start_matches('^').trim_end_matches('$').to_owned();
    pattern(&mut schemas["Label"], &format!("({name})=({name})"));
    schemas["LimitsOrder"]["minProperties"] = json!(1);
    schemas["ReservationOrder"]["anyOf"] = json!([{ "required": ["duration_ms"] }, { "required": ["months"] }]);
    schemas["BillingPolicy"]["additionalProperties"] = json!(false);
    schemas["Storefront"]["additionalProperties"] = json!(false);
    schemas["ShareOrder"]["anyOf"] = json!([
        { "properties": { "kind": { "const": "lease" }, "name": schema_ref("LeaseId") } },
        { "properties": { "kind": { "enum": ["workspace", "volume", "image", "service"] }, "name": schema_ref("Name") } },
        { "properties": { "kind": { "const": "secret" } } },
    ]);
    // The strict CloudEvents format omits `timems`.
    if let Some(required) = schemas["CloudEvent"]["required"].as_array_mut() {
        required.retain(|property| property != "timems");
    }
    // `TokenRequest` adds `uses` to the base request.
    schemas["TokenOrder"]["oneOf"][0]["properties"]["uses"] =
        json!({ "type": ["integer", "null"], "description": "How many nodes it admits; one when absent." });
    add_all_options(schemas);
    // `LeaseWithNotice` and `TenantWithStatus` add these properties to the views.
    register::<NoticeView>(schemas);
    schemas["LeaseView"]["properties"]["notice"] = schema_ref("NoticeView");
    schemas["TenantView"]["properties"]["status"] = schema_ref("AccountStatus");
    // utoipa omits this for the variants of a tagged enum.
    for variant in schemas["TokenOrder"]["oneOf"].as_array_mut().into_iter().flatten() {
        variant["additionalProperties"] = json!(false);
    }
    for (schema_names, properties, keywords) in rules() {
        for (schema_name, property) in targets(schema_names, properties) {
            if let Some(schema) = schemas.pointer_mut(&format!("/{schema_name}/properties/{property}")) {
                refine(schema, &keywords);
            }
        }
    }
    add_workspace_requests(schemas);
}

/// Adds a lease request's properties to the requests that create and start a workspace.
fn add_workspace_requests(schemas: &mut Value) {
    let mut properties = schemas["LeaseOrder"]["properties"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    properties.retain(|name, _| !crate::workspace::lifecycle::FIXED.contains(&name.as_str()));
    let mut order = json!({ "type": "object", "additionalProperties": false, "properties": properties });
    let mut start = order.clone();
    order["required"] = json!(["name", "devices"]);
    order["properties"]["name"] = schema_ref("Name");
    let nullable = |schema: &mut Value| *schema = json!({ "anyOf": [schema.take(), { "type": "null" }] });
    nullable(&mut start["properties"]["environment"]["additionalProperties"]);
    properties
        .keys()
        .for_each(|name| nullable(&mut start["properties"][name]));
    for (name, mut schema) in [("WorkspaceOrder", order), ("WorkspaceStart", start)] {
        schema["description"] = json!(schemas[name]["description"].as_str().unwrap_or_default());
        schemas[name] = schema;
    }
}

/// Adds options to the properties of their base request, as `WithOptions` does. Returns their names.
fn add_options<O: ToSchema>(schemas: &mut Value, order: &str) -> Vec<String> {
    let options = register::<O>(schemas)["properties"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    for (name, schema) in &options {
        schemas[order]["properties"][name] = schema.clone();
    }
    if let Some(schemas) = schemas.as_object_mut() {
        schemas.remove(O::name().as_ref());
    }
    options.into_iter().map(|(name, _)| name).collect()
}

fn add_all_options(schemas: &mut Value) {
    add_options::<TopUpOptions>(schemas, "TopUpOrder");
    add_options::<TransactionOptions>(schemas, "TransactionOrder");
    add_options::<TenantOptions>(schemas, "TenantOrder");
    add_options::<RerunOptions>(schemas, "Rerun");
    add_options::<ComparisonOptions>(schemas, "ComparisonOrder");
    add_options::<ServiceRequestOptions>(schemas, "ServiceOrder");
    add_options::<ServiceRequestOptions>(schemas, "ServiceUpdate");
    // Service instances do not accept `LeaseOptions`.
    for name in add_options::<LeaseOptions>(schemas, "LeaseOrder") {
        for service in ["ServiceOrder", "ServiceUpdate"] {
            schemas[service]["properties"]["instance"]["properties"][&name] = json!(false);
        }
    }
}

fn targets<'a>(schema_names: &'a str, properties: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let schema_names = schema_names.split(' ');
    schema_names.flat_map(move |schema_name| properties.split(' ').map(move |property| (schema_name, property)))
}

fn refine(schema: &mut Value, keywords: &Value) {
    let is_nullable = schema["type"]
        .as_array()
        .is_some_and(|types| types.contains(&json!("null")));
    let Some(schema) = schema.as_object_mut() else { return };
    if keywords["$ref"].is_string() {
        schema.remove("type");
        if is_nullable {
            schema.insert("oneOf".to_owned(), json!([{ "type": "null" }, keywords]));
            return;
        }
    }
    let added = keywords
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| *key != "type");
    schema.extend(added.map(|(key, value)| (key.clone(), value.clone())));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::openapi::served;

    #[test]
    fn every_rule_names_an_existing_property() {
        let document = served();
        for (schema_names, properties, _) in rules() {
            for (schema_name, property) in targets(schema_names, properties) {
                let pointer = format!("/components/schemas/{schema_name}/properties/{property}");
                assert!(document.pointer(&pointer).is_some(), "{pointer}");
            }
        }
    }
}
