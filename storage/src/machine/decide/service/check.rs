//! Validates a service's settings, template and keys.

use holdfast_proto::command::Command;
use holdfast_proto::condition;
use holdfast_proto::id::{LeaseId, ProjectId, TokenId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::limits::CAP_MICROS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::{
    CONCURRENCY_MAX, INSTANCES_MAX, InstanceTemplate, ORIGINS_MAX, SCHEDULES_MAX, ServiceName, ServiceOptions,
    ServiceSettings, TERM_MIN, TIMEOUT_MAX,
};
use holdfast_proto::time::Span;

use super::super::super::State;
use super::super::super::draft::Draft;
use super::super::{fields, lease, validate};

const MINUTES_PER_DAY: u16 = 24 * 60;

pub(super) fn settings(state: &State, name: &ServiceName, settings: &ServiceSettings) -> Result<(), Rejection> {
    let instances_max = settings.instances_max;
    validate::within("most instances", instances_max, 0..=INSTANCES_MAX)?;
    validate::within("fewest instances", settings.instances_min, 0..=instances_max)?;
    validate::within(
        "most concurrent requests",
        settings.concurrency_max,
        1..=CONCURRENCY_MAX,
    )?;
    validate::within("target concurrency", settings.target_concurrency, 1..=CONCURRENCY_MAX)?;
    validate::within("queue length", settings.queue_max, 0..=CONCURRENCY_MAX)?;
    timeout("scale-down delay", settings.scale_down_after_ms)?;
    timeout("queue timeout", settings.queue_timeout_ms)?;
    timeout("drain timeout", settings.drain_timeout_ms)?;
    validate::within(
        "cap in micro-units",
        settings.cap_micros.unwrap_or(1),
        1..=CAP_MICROS_MAX,
    )?;
    validate::within("number of schedules", settings.schedules.len(), 0..=SCHEDULES_MAX)?;
    for schedule in &settings.schedules {
        // A bit mask of weekdays.
        validate::within("days of a schedule", schedule.days, 1..=0x7f)?;
        validate::within("start of a schedule", schedule.from_minute, 0..=MINUTES_PER_DAY - 1)?;
        validate::within("end of a schedule", schedule.until_minute, 0..=MINUTES_PER_DAY)?;
        validate::within("instances of a schedule", schedule.instances, 1..=INSTANCES_MAX)?;
        validate::text("time zone", &schedule.time_zone)?;
    }
    let Some(model) = &settings.model else { return Ok(()) };
    validate::text("model", model)?;
    let mut others = state.services_of(&name.tenant).filter(|(other, _)| *other != name);
    match others.find(|(other, service)| other.name.as_str() == model || service.settings.model.as_ref() == Some(model))
    {
        Some((other, _)) => Err(validate::out_of_range(
            "model",
            model,
            &format!("unique, but it selects {}", other.name),
        )),
        None => Ok(()),
    }
}

pub(super) fn options(options: &ServiceOptions) -> Result<(), Rejection> {
    validate::within("probation", options.probation(), Span(0)..=TIMEOUT_MAX)?;
    validate::within(
        "latency goal",
        Span(options.latency_goal_ms.unwrap_or(1)),
        Span(1)..=TIMEOUT_MAX,
    )?;
    let origins = options.origins.as_deref().unwrap_or_default();
    validate::within("number of origins", origins.len(), 0..=ORIGINS_MAX)?;
    let is_plain = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b':' | b'.' | b'-' | b'[' | b']'))
    };
    for origin in origins.iter().filter(|origin| *origin != "*") {
        validate::text("origin", origin)?;
        if !origin
            .split_once("://")
            .is_some_and(|(scheme, host)| is_plain(scheme) && is_plain(host))
        {
            return Err(validate::out_of_range(
                "origin",
                origin,
                "* or a scheme and a host, such as https://app.example.com",
            ));
        }
    }
    Ok(())
}

fn timeout(field: &str, ms: u64) -> Result<(), Rejection> {
    validate::within(field, Span(ms), Span::seconds(1)..=TIMEOUT_MAX)
}

/// Checks that one instance could be launched if the leases in `replaced` had ended.
pub(super) fn template(
    draft: &Draft,
    project: Option<&ProjectId>,
    name: &ServiceName,
    template: &InstanceTemplate,
    replaced: &[LeaseId],
) -> Result<(), Rejection> {
    let require = |valid: bool, field: &str, given: &str, allowed: &str| match valid {
        true => Ok(()),
        false => Err(validate::out_of_range(field, given, allowed)),
    };
    let (create, absent) = (&template.lease, "absent for an instance");
    require(
        create.tenant == name.tenant,
        "tenant",
        create.tenant.as_str(),
        "that of the service",
    )?;
    require(
        create.terms.duration >= TERM_MIN,
        "duration",
        &create.terms.duration.to_string(),
        "at least 10s for an instance",
    )?;
    require(
        create.terms.cap_micros.is_none(),
        "cap",
        "set",
        "absent for an instance; the service has its own",
    )?;
    require(
        condition::start_by(&template.conditions).is_none(),
        "latest start",
        "set",
        absent,
    )?;
    require(
        !template.fields.job.as_ref().is_some_and(|job| job.stdin),
        "stdin",
        "set",
        absent,
    )?;
    if let Some(port) = template.fixed_port() {
        require(
            port.parse::<u16>().is_ok_and(|port| port > 0),
            "PORT",
            port,
            "a port number, or absent to have one assigned",
        )?;
    }
    if let Some(path) = &template.health.path {
        validate::text("health path", path)?;
        let valid = path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
        require(valid, "health path", path, "a URL path such as /health")?;
    }
    timeout("start timeout", template.health.start_timeout_ms)?;
    let is_cpu_only = create.request.is_cpu_only() && draft.level() >= holdfast_proto::version::WORKSPACES;
    require(!is_cpu_only, "devices", "0", "at least 1 for a service")?;
    // Dry-run the lease request on a copy of the state.
    let mut state = draft.state().clone();
    let mut dry_run = Draft::new(&mut state, draft.index(), draft.at(), None, Vec::new());
    dry_run.owner.clone_from(&draft.owner);
    for lease in replaced
        .iter()
        .copied()
        .filter(|lease| draft.lease(*lease).is_ok_and(|lease| !lease.status.is_ended()))
    {
        let (reason, exit_code) = (EndReason::Released, None);
        dry_run.emit(holdfast_proto::event::Event::LeaseEnded {
            lease,
            reason,
            exit_code,
        });
    }
    request(&mut dry_run, project, &template.clone().command())
}

/// Decides the request for an instance's lease.
pub(super) fn request(draft: &mut Draft, project: Option<&ProjectId>, command: &Command) -> Result<(), Rejection> {
    // A template's fields bypass command authorization, which reserves this one for operators.
    if command.split().1.unbilled.is_some() {
        let field = "unbilled".to_owned();
        return Err(Rejection::FieldUnexpected { field });
    }
    if command.split().1.is_gated() {
        return Err(validate::out_of_range(
            "an instance",
            "told to wait",
            "requested without an array, dependencies or a wait for quota",
        ));
    }
    fields::check(draft, command)?;
    let (base, extra) = command.split();
    match base {
        Command::CreateLease(create) => lease::create(draft, project, create, extra)?,
        Command::CreateLeaseWith(create) => lease::create_with(draft, project, create, extra)?,
        _ => unreachable!("a template makes lease requests only"),
    }
    fields::store(draft, base, extra);
    Ok(())
}

pub(super) fn key(state: &State, id: TokenId, note: &str) -> Result<(), Rejection> {
    validate::text("note", note)?;
    // Gateways find a key by its ID alone, and meter keys and tokens in one table.
    match state.access_tokens.contains_key(&id) || state.services.values().any(|service| service.keys.contains_key(&id))
    {
        true => Err(validate::out_of_range("key", id, "unused")),
        false => Ok(()),
    }
}
