//! The summary that follows a start: where the workspace runs, how to connect, and when it stops.

use holdfast_client::wire::account::AccountView;
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::workspace::{DURATION_MS_DEFAULT, VolumeView};
use holdfast_client::{Client, segment};

use crate::command::volume::show;
use crate::command::{link, render};

/// `has_length` is set if the command line had `--for`.
pub(super) async fn summary(view: &VolumeView, lease: &LeaseView, has_length: bool, client: &Client) -> String {
    let name = &view.name;
    let links = link::lines(client, lease.id, name.as_str()).await;
    let mut rows = vec![
        ("SSH", format!("holdfast ssh {name}")),
        ("OpenSSH", view.ssh.clone().unwrap_or_default()),
    ];
    rows.extend(links.iter().map(|(title, link)| (title.as_str(), link.clone())));
    // The workspace runs, so a failure here must not fail the command.
    let path = format!("/v1/tenants/{}/account", segment(view.tenant.as_str()));
    let account = client.get::<AccountView>(&path).await.ok();
    let funded_ms = account.and_then(|account| account.body.lasts_ms);
    rows.push(("Stops", stops(view, lease, has_length, funded_ms)));
    let gpus = view.gpus.as_deref().filter(|_| lease.devices > 0).unwrap_or("no GPU");
    let (node, price) = (show::node(view), show::price(view));
    format!(
        "workspace {name} is running on {node} ({gpus}, {price})\n{}",
        render::fields(&rows)
    )
}

fn stops(view: &VolumeView, lease: &LeaseView, has_length: bool, funded_ms: Option<u64>) -> String {
    let remaining_ms = lease.expires_ms.map_or(lease.duration_ms, |at| {
        at.saturating_sub(lease.since_ms).next_multiple_of(60_000)
    });
    let remaining_ms = remaining_ms.min(lease.duration_ms);
    let remaining = render::duration(remaining_ms);
    // Lack of funds stops no lease that costs nothing.
    match funded_ms.filter(|ms| *ms < remaining_ms && lease.micros_per_hour > Some(0)) {
        Some(ms) => format!(
            "in {}, when the funds or the budget run out (see `holdfast balance`); with more, in {remaining}",
            render::duration(ms)
        ),
        None if !has_length && lease.duration_ms < DURATION_MS_DEFAULT => {
            format!("in {remaining}, before a reservation needs its node")
        }
        None => format!(
            "in {remaining}; `holdfast lease renew {} --for 1d` adds time",
            view.name
        ),
    }
}
