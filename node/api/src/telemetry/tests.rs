//! Tests of GPU readings and series, including tenant isolation.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_base::env::{Clock, OsClock};
use holdfast_client::Client;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_client::wire::telemetry::SeriesSet;
use holdfast_device::DeviceProbe;
use holdfast_device::sim::SimDevices;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_proto::command::Command;
use holdfast_proto::tenant::{Quota, Role};
use reqwest::Method;
use serde_json::json;

use super::*;
use crate::testing::{World, inventory, name};

const GPU: DeviceId = DeviceId([1; 16]);
const MINUTE: Duration = Duration::from_secs(60);

fn tenant(world: &World, tenant: &str) -> Client {
    world.operate(Command::SetTenant {
        tenant: name(tenant),
        quota: Quota { devices_max: 8 },
    });
    world.client(Some(&world.token(Role::Tenant, Some(tenant), None)))
}

/// Runs a lease on the first GPU.
async fn run(world: &World, client: &Client) -> LeaseId {
    let order = LeaseOrder::new(1, 3_600_000, vec!["true".to_owned()]);
    let accepted = client.command::<LeaseAccepted>(Method::POST, "/v1/leases", &order);
    let lease = accepted.await.unwrap().body.lease;
    world.run(lease);
    lease
}

/// Advances the clock, and reports a one-minute rollup of the first GPU with this utilization.
fn roll_up(world: &World, after: Duration, permille: u16) {
    world.jump(after);
    let range = |mean: i32| json!({ "min": 0, "mean": mean, "max": mean });
    let rollup = json!({ "device": GPU, "span": 60_000, "samples": 60, "utilisation_permille": permille,
        "temperature_c": range(-5), "power_mw": range(700_000) });
    let rollups = vec![serde_json::from_value(rollup).unwrap()];
    world.apply_as_node(Command::ReportRollup {
        node: world.node,
        rollups,
    });
}

async fn series(client: &Client, path: &str) -> SeriesSet {
    let set: SeriesSet = client.get(path).await.unwrap().body;
    assert!(!set.partial && set.series.iter().all(|one| one.power_mw.len() == set.times_ms.len()));
    set
}

fn distinct(values: &[Option<i64>]) -> Vec<Option<i64>> {
    let mut values = values.to_vec();
    values.dedup();
    values
}

async fn status(client: &Client, path: &str) -> u16 {
    let error = client.get::<serde_json::Value>(path).await.unwrap_err();
    error.problem().unwrap().status
}

#[tokio::test]
async fn gpu_series_covers_a_day_keeps_gaps_and_needs_no_quorum() {
    let world = World::start().await;
    let (client, path) = (world.client(Some(&world.operator)), format!("/v1/gpus/{GPU}/series"));
    roll_up(&world, MINUTE, 100);
    roll_up(&world, 180 * MINUTE, 200);
    roll_up(&world, 1_320 * MINUTE, 300);
    world.jump(10 * MINUTE);
    let set = series(&client, &path).await;
    assert_eq!((set.step_ms, set.total, &*set.series[0].label), (300_000, 1, "n1 #0"));
    let expected = [None, Some(200), None, Some(300), None];
    assert_eq!(distinct(&set.series[0].utilisation_permille), expected);

    // The cached hour is extended, and survives the expiry of its events.
    roll_up(&world, 10 * MINUTE, 400);
    world.leaderless.store(true, Ordering::SeqCst);
    let path = format!("{path}?consistency=stale&since_ms={}", world.wall_ms() - 1_800_000);
    for _ in 0..2 {
        let gpu = &series(&client, &path).await.series[0];
        assert_eq!(distinct(&gpu.utilisation_permille), [None, Some(300), None, Some(400)]);
        let last = [&gpu.temperature_c, &gpu.power_mw, &gpu.memory_used_mib].map(|values| values[values.len() - 2]);
        assert_eq!(last, [Some(-5), Some(700_000), None]);
        world.compact(world.state_cursor());
    }
    let future = format!("/v1/gpus/{GPU}/series?consistency=stale&since_ms={}", u64::MAX);
    assert!(series(&client, &future).await.times_ms.is_empty());
}

#[tokio::test]
async fn a_lease_is_shown_only_the_minutes_in_which_it_held_the_gpu() {
    let world = World::start().await;
    let (red, blue) = (tenant(&world, "red"), tenant(&world, "blue"));
    let first = run(&world, &red).await;
    roll_up(&world, 2 * MINUTE, 111);
    world.jump(MINUTE / 2);
    world.finish(first, 0);
    let second = run(&world, &blue).await;
    // Half of this minute is each tenant's.
    roll_up(&world, MINUTE / 2, 555);
    roll_up(&world, MINUTE, 999);
    world.jump(MINUTE);
    for (client, lease, own) in [(&red, first, 111), (&blue, second, 999)] {
        let set = series(client, &format!("/v1/leases/{lease}/series")).await;
        assert_eq!(distinct(&set.series[0].utilisation_permille), [None, Some(own), None]);
    }
    assert_eq!(status(&blue, &format!("/v1/leases/{first}/series")).await, 404);
    assert_eq!(status(&blue, &format!("/v1/gpus/{GPU}/series")).await, 403);

    world.jump(3_000 * MINUTE);
    let set = series(&red, &format!("/v1/leases/{first}/series")).await;
    assert!(set.series[0].utilisation_permille.contains(&Some(111)));
}

#[tokio::test]
async fn a_tenant_reads_only_the_gpus_that_it_holds_now() {
    let world = World::start().await;
    let (red, blue) = (tenant(&world, "red"), tenant(&world, "blue"));
    let lease = run(&world, &red).await;
    world.jump(MINUTE);
    let (shared, devices) = (SharedTelemetry::new(Arc::new(OsClock)), inventory().devices);
    let mut simulated = SimDevices::new(world.node, &"8xh100".parse().unwrap(), "".parse().unwrap());
    let mut samples = simulated.sample(0);
    for (sample, device) in samples.iter_mut().zip(&devices) {
        sample.device = device.id;
        sample.sample.as_mut().unwrap().utilisation_percent = Ok(42);
    }
    shared.lock().set_inventory(&devices);
    shared.lock().observe(OsClock.boot_ms(), samples, &[]);
    world.api().peers.telemetry.get_or_init(|| shared);

    let read = async |client: &Client, query: &str| {
        let response = client.get::<GpuReadings>(&format!("/v1/telemetry{query}")).await;
        let readings = response.unwrap().body.readings.into_iter();
        Vec::from_iter(readings.map(|one| (one.gpu, one.utilisation_permille)))
    };
    let operator = world.client(Some(&world.operator));
    assert_eq!(read(&operator, "?node=n1").await.len(), 8);
    assert_eq!(read(&operator, "?node=n2").await, []);
    assert_eq!(read(&red, "").await, [(GPU, Some(420))]);
    assert_eq!(read(&blue, "").await, []);
    let set = series(&red, &format!("/v1/leases/{lease}/series")).await;
    assert!(set.series[0].utilisation_permille.contains(&Some(420)));

    let held_at = world.state_cursor().index;
    world.finish(lease, 0);
    run(&world, &blue).await;
    assert_eq!(read(&red, &format!("?at={held_at}")).await, []);
    assert_eq!(read(&blue, "").await, [], "the sample is from red's time");
}

#[tokio::test]
async fn missing_sample_falls_back_to_the_last_rollup_for_two_minutes() {
    let world = World::start().await;
    roll_up(&world, MINUTE, 100);
    roll_up(&world, MINUTE, 200);
    let read = async |since_ms| {
        let visible = [VisibleGpu {
            gpu: GPU,
            node: world.node,
            lease: None,
            since_ms,
        }];
        let readings = rolled_up(&world.api(), &visible).await.unwrap();
        readings.first().and_then(|one| one.utilisation_permille)
    };
    assert_eq!(read(0).await, Some(200));
    assert_eq!(read(world.wall_ms() - 30_000).await, None);
    world.jump(3 * MINUTE);
    assert_eq!(read(0).await, None);
}
