//! Formats services for `holdfast service list`, `show` and `key list`.

use holdfast_client::wire::service::{KeyView, ServiceList, ServiceView};
use holdfast_proto::billing::display;
use holdfast_proto::service::{RequestCounts, ScalingSignal};
use holdfast_proxy::autoscale::LATENCY_GOAL_MS;

use super::super::render::{command, duration, fields, owned_table, owner, table, timestamp, variant_name};
use super::super::show::{describe_next_rate, money};
use super::super::terminal::Console;
use super::settings::schedule_text;

/// Scaling decisions that `show` lists.
const DECISIONS_SHOWN: usize = 5;

fn latency_goal(view: &ServiceView) -> Option<String> {
    let goal_ms = view.options.latency_goal_ms.unwrap_or(LATENCY_GOAL_MS);
    (view.options.scale_on == Some(ScalingSignal::Latency)).then(|| format!("{goal_ms} ms to the first byte"))
}

fn concurrency(view: &ServiceView) -> String {
    let limit = format!("at most {} per instance", view.settings.concurrency_max);
    match view.options.scale_on {
        Some(ScalingSignal::Latency) => limit,
        _ => format!("target {}, {limit}", view.settings.target_concurrency),
    }
}

fn range(view: &ServiceView) -> String {
    match (view.settings.instances_min, view.settings.instances_max) {
        (least, most) if least == most => most.to_string(),
        (least, most) => format!("{least}-{most}"),
    }
}

pub(super) fn size(view: &ServiceView) -> String {
    let scaling = (view.settings.instances_min < view.settings.instances_max)
        .then(|| format!(", autoscaled within {}", range(view)));
    format!(
        "{} ready, {} wanted{}",
        view.ready,
        view.desired,
        scaling.unwrap_or_default()
    )
}

fn usage(counts: &RequestCounts) -> String {
    let RequestCounts {
        requests,
        errors,
        input_tokens,
        output_tokens,
        estimated,
    } = counts;
    let note = (*estimated > 0).then(|| format!(" (estimated for {estimated} requests)"));
    format!(
        "{requests}, of which {errors} failed; {input_tokens} tokens in, {output_tokens} out{}",
        note.unwrap_or_default()
    )
}

pub(super) fn list(console: &Console<'_>, list: &ServiceList) -> String {
    if list.services.is_empty() {
        return "no services; create one with `holdfast service create`".to_owned();
    }
    let row = |view: &ServiceView| {
        let (name, tenant, ready) = (
            view.name.to_string(),
            view.tenant.to_string(),
            format!("{}/{}", view.ready, view.desired),
        );
        let (requests, rate) = (
            view.usage.requests.to_string(),
            money(view.micros_per_hour, &view.currency),
        );
        vec![
            name,
            tenant,
            view.status.clone(),
            ready,
            range(view),
            view.stable_revision
                .filter(|_| view.status == "halted")
                .unwrap_or(view.revision)
                .to_string(),
            requests,
            rate,
        ]
    };
    let head = [
        "SERVICE", "TENANT", "STATUS", "READY", "RANGE", "REVISION", "REQUESTS", "PER HOUR",
    ];
    let owners = list
        .services
        .iter()
        .map(|view| owner(view.owner.as_deref(), view.shared));
    let problems = list.services.iter().filter_map(|view| {
        let problem = holdfast_base::text::plain(view.problem.as_ref()?);
        Some(format!("{}/{}: {problem}\n", view.tenant, view.name))
    });
    owned_table(console.width, &head, list.services.iter().map(row), owners) + &String::from_iter(problems)
}

fn revision(view: &ServiceView) -> String {
    let kept: Vec<String> = view.revisions.iter().map(ToString::to_string).collect();
    let serving = view
        .stable_revision
        .filter(|stable| *stable != view.revision)
        .map(|stable| match &*view.status {
            "halted" => format!(" halted; {stable} is serving"),
            _ => format!(", replacing {stable}"),
        });
    format!(
        "{}{} (kept: {})",
        view.revision,
        serving.unwrap_or_default(),
        kept.join(", ")
    )
}

fn origins(view: &ServiceView) -> String {
    match view.options.origins.as_deref() {
        Some([]) => "none".to_owned(),
        origins => origins
            .filter(|origins| *origins != ["*"])
            .unwrap_or_default()
            .join(", "),
    }
}

fn workload(view: &ServiceView) -> [(&'static str, String); 7] {
    let (request, job) = (&view.instance, &view.instance.job);
    let count = request
        .share_milli
        .map_or(request.devices.into(), |milli| f64::from(milli) / 1e3);
    let models = match &request.models[..] {
        [] => "any".to_owned(),
        models => Vec::from_iter(models.iter().map(|model| model.as_str())).join(","),
    };
    let snapshot = |path: &str| {
        view.snapshots
            .get(path)
            .map(|id| format!(" (snapshot {id})"))
            .unwrap_or_default()
    };
    let image = job
        .image
        .iter()
        .map(|image| image.pinned.as_ref().unwrap_or(&image.name).clone() + &snapshot("/"));
    let volumes = job
        .volumes
        .iter()
        .map(|one| format!("{}:{}{}", one.source, one.target, snapshot(&one.target)));
    let inputs = job.inputs.iter().map(|input| format!("{}:{}", input.url, input.path));
    let variables = request
        .environment
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    [
        (
            "GPUs",
            format!("{count}x{models} per instance, {}", variant_name(&request.plan)),
        ),
        ("image", image.collect()),
        ("command", command(&request.command)),
        ("environment", command(&Vec::from_iter(variables))),
        ("secrets", job.secrets.join(", ")),
        ("volumes", Vec::from_iter(volumes).join(", ")),
        ("inputs", Vec::from_iter(inputs).join(", ")),
    ]
}

fn summary(console: &Console<'_>, view: &ServiceView) -> String {
    let (settings, price) = (&view.settings, |micros| money(micros, &view.currency));
    let latency = view
        .minutes
        .iter()
        .rev()
        .find_map(|minute| minute.p50_ms.zip(minute.p99_ms));
    let pairs = [
        ("service", format!("{} of tenant {}", view.name, view.tenant)),
        ("owner", owner(view.owner.as_deref(), view.shared)),
        ("status", view.status.clone()),
        ("problem", view.problem.clone().unwrap_or_default()),
        (
            "url",
            view.url
                .clone()
                .unwrap_or_else(|| "none: no node has a gateway".to_owned()),
        ),
        ("other zones", view.urls.get(1..).unwrap_or_default().join("  ")),
        ("host name", view.host_url.clone().unwrap_or_default()),
        ("access", variant_name(&view.options.access.unwrap_or_default())),
        ("model", settings.model.clone().unwrap_or_default()),
        ("health check", view.health.path.clone().unwrap_or_default()),
        ("revision", revision(view)),
        (
            "probation",
            view.fallback_revision
                .map(|number| format!("returns to revision {number} if it keeps failing"))
                .unwrap_or_default(),
        ),
        ("origins", origins(view)),
        ("instances", size(view)),
        ("latency goal", latency_goal(view).unwrap_or_default()),
        ("concurrency", concurrency(view)),
        (
            "scale down",
            format!("after {}", duration(settings.scale_down_after_ms)),
        ),
        (
            "schedules",
            Vec::from_iter(settings.schedules.iter().map(schedule_text)).join("; "),
        ),
        ("requests", usage(&view.usage)),
        (
            "first byte",
            latency
                .map(|(p50, p99)| format!("p50 ≤ {p50} ms, p99 ≤ {p99} ms"))
                .unwrap_or_default(),
        ),
        (
            "cost",
            format!(
                "{} so far, {} per hour now",
                display::amount(view.cost_micros, &view.currency),
                price(view.micros_per_hour)
            ),
        ),
        ("next rate", describe_next_rate(console, view.next_rate, &view.currency)),
        ("cap", settings.cap_micros.map(price).unwrap_or_default()),
        (
            "stops at",
            settings
                .until_ms
                .map(|ms| timestamp(ms, &console.zone))
                .unwrap_or_default(),
        ),
    ];
    fields(&[&pairs[..], &workload(view)].concat())
}

pub(super) fn service(console: &Console<'_>, view: &ServiceView) -> String {
    let instances = view.instances.iter().map(|instance| {
        let [node, zone] =
            [&instance.node, &instance.zone].map(|name| name.as_ref().map(ToString::to_string).unwrap_or_default());
        let (lease, revision) = (instance.lease.to_string(), instance.revision.to_string());
        vec![
            lease,
            revision,
            instance.status.clone(),
            node,
            zone,
            instance.problem.clone().unwrap_or_default(),
        ]
    });
    let decisions = view.decisions[view.decisions.len().saturating_sub(DECISIONS_SHOWN)..].iter();
    let decisions = decisions.map(|decision| {
        vec![
            timestamp(decision.at_ms, &console.zone),
            decision.instances.to_string(),
            decision.reason.clone(),
        ]
    });
    let mut parts = vec![summary(console, view)];
    parts.extend((!view.instances.is_empty()).then(|| {
        table(
            console.width,
            &["INSTANCE", "REVISION", "STATUS", "NODE", "ZONE", "PROBLEM"],
            instances,
        )
    }));
    parts.extend((!view.decisions.is_empty()).then(|| table(console.width, &["SCALED", "TO", "REASON"], decisions)));
    Vec::from_iter(parts.iter().map(|part| part.trim_end())).join("\n\n")
}

pub(super) fn keys(console: &Console<'_>, keys: &[KeyView]) -> String {
    let row = |key: &KeyView| {
        vec![
            key.id.to_string(),
            key.note.clone(),
            timestamp(key.created_ms, &console.zone),
            usage(&key.usage),
        ]
    };
    let limits = |key: &KeyView| {
        let limits = key.limits.unwrap_or_default();
        let parts = [
            limits
                .expires
                .map(|at| format!("until {}", timestamp(at.0, &console.zone))),
            limits
                .requests_per_minute
                .map(|rate| format!("{rate} requests a minute")),
            limits.tokens_max.map(|budget| format!("{budget} tokens")),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(", ")
    };
    let head = ["KEY", "NOTE", "CREATED", "REQUESTS", "LIMITS"];
    let columns = head.len() - usize::from(keys.iter().all(|key| key.limits.is_none()));
    let rows = keys
        .iter()
        .map(|key| row(key).into_iter().chain([limits(key)]).take(columns).collect());
    table(console.width, &head[..columns], rows)
}
