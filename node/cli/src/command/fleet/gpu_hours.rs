//! `holdfast utilization`.

use clap::Args;
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::fleet::{Utilization, UtilizationRow};
use holdfast_proto::time::Span;

use crate::command::error::CliError;
use crate::command::render;
use crate::command::terminal::Console;

/// Arguments of `holdfast utilization`.
#[derive(Debug, Args)]
pub struct UtilizationArgs {
    /// How far to look back, such as 7d; the start is rounded down to the hour.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "24h")]
    since: Span,
}

pub(super) async fn utilization(
    args: UtilizationArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let path = format!(
        "/v1/utilization?since_ms={}",
        console.clock.wall_ms().saturating_sub(args.since.0)
    );
    // Each request makes the node read more of its event log. Repeat until it is done or makes no progress.
    let mut read_until = None;
    loop {
        let report: Utilization = client.get(&path).await?.body;
        if report.complete || read_until.replace(report.until_ms) == Some(report.until_ms) {
            return console.show(&report, format_report);
        }
        console.note(&format!(
            "the node has read its log up to {}",
            render::timestamp(report.until_ms, &console.zone)
        ));
    }
}

fn format_report(console: &Console<'_>, report: &Utilization) -> String {
    let percent = |part: f64, whole: f64| format!("{:.1} %", if whole > 0.0 { 100.0 * part / whole } else { 0.0 });
    let table = |title: &str, rows: &[UtilizationRow]| {
        let cells = rows.iter().map(|row| {
            let amounts = [row.total_hours, row.energy_kwh].map(|amount| format!("{amount:.2}"));
            let shares = [row.allocated_hours, row.hours.busy].map(|hours| percent(hours, row.total_hours));
            let goodput = row
                .goodput
                .map_or_else(|| "-".to_owned(), |goodput| percent(goodput.share_ppm.into(), 1e6));
            [row.name.clone()]
                .into_iter()
                .chain(amounts)
                .chain(shares)
                .chain([goodput])
                .collect()
        });
        render::table(
            console.width,
            &[title, "GPU HOURS", "KWH", "ALLOCATED", "BUSY", "GOODPUT"],
            cells,
        )
    };
    let total = &report.total;
    let uses = total.hours.parts().map(|(name, hours)| {
        vec![
            name.replace('_', " "),
            format!("{hours:.2}"),
            percent(hours, total.total_hours),
        ]
    });
    let [since, until] = [report.since_ms, report.until_ms].map(|ms| render::timestamp(ms, &console.zone));
    let [allocated, busy] = [total.allocated_hours, total.hours.busy].map(|hours| percent(hours, total.total_hours));
    let partial = if report.complete { "" } else { " (incomplete)" };
    let mut parts = vec![
        format!(
            "{since} to {until}{partial}: {allocated} allocated, {busy} busy, {:.2} kWh",
            total.energy_kwh
        ),
        render::table(console.width, &["USE", "GPU HOURS", "SHARE"], uses),
        table("MODEL", &report.models),
        table("TENANT", &report.tenants),
    ];
    if let Some(goodput) = total.goodput {
        let rows = goodput.parts().map(|(name, ms)| {
            vec![
                name.to_owned(),
                format!("{:.2}", ms as f64 / 3.6e6),
                percent(ms as f64, goodput.held_gpu_ms as f64),
            ]
        });
        parts.push(render::table(
            console.width,
            &["GOODPUT", "GPU HOURS", "SHARE OF HELD"],
            rows,
        ));
    }
    parts
        .iter()
        .map(|part| part.trim_end())
        .collect::<Vec<_>>()
        .join("\n\n")
}
