//! Rendering tests for `top`.

#![allow(clippy::unwrap_used)]

use holdfast_api::testing::World;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_client::wire::node::GpuView;
use holdfast_client::wire::telemetry::GpuReading;
use holdfast_proto::id::{DeviceId, NodeId};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use reqwest::Method;

use super::*;

/// One running and one queued lease, and 1,000 GPUs on 125 nodes. GPU 617 is the hottest.
async fn snapshot() -> Snapshot {
    let world = World::start().await;
    let client = world.client(Some(&world.operator));
    let body = LeaseOrder::new(8, 60_000, vec!["true".to_owned()]);
    let request = || client.command::<LeaseAccepted>(Method::POST, "/v1/leases", &body);
    world.run(request().await.unwrap().body.lease);
    request().await.unwrap();
    let mut snapshot = Snapshot::fetch(&client).await.unwrap();
    let template = snapshot.gpus[0].clone();
    let gpu = |number: u16| GpuView {
        id: DeviceId(u128::from(number).to_be_bytes()),
        node: NodeId((number / 8).into()),
        label: format!("gpu{:03}-with-a-very-long-host-name", number / 8),
        ..template.clone()
    };
    snapshot.gpus = (0..1_000).map(gpu).collect();
    let reading = |(number, gpu): (usize, &GpuView)| GpuReading {
        gpu: gpu.id,
        at_ms: 0,
        utilisation_permille: Some(1_000),
        temperature_c: Some(if number == 617 { 101 } else { 60 }),
        power_mw: Some(700_000),
        memory_used_mib: Some(40_960),
    };
    snapshot.readings = snapshot.gpus.iter().enumerate().map(reading).collect();
    snapshot
}

fn draw(screen: &mut Screen, keys: &[KeyCode], width: u16, height: u16) -> Vec<String> {
    keys.iter().for_each(|key| screen.press(*key));
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen.draw(frame)).unwrap();
    let lines = terminal.backend().buffer().content().chunks(width.into());
    let line = |cells: &[ratatui::buffer::Cell]| cells.iter().map(|cell| cell.symbol()).collect::<String>();
    lines.map(|cells| line(cells).trim_end().to_owned()).collect()
}

#[tokio::test]
async fn a_thousand_gpus_scroll_and_sort_at_80_by_24() {
    let mut screen = Screen::new(snapshot().await);
    let lines = draw(&mut screen, &[], 80, 24);
    assert_eq!(lines[0], "Leader n1, term 1, 1/1 voters, 1/1 nodes ready");
    assert_eq!(
        lines[1],
        "1000 GPUs: 1000 leased, 0 free, 0 unhealthy. Leases: 1 placed, 1 queued"
    );
    assert_eq!(
        lines[2],
        "1000 reporting: 100% utilization, 700.0 kW, 40000 GiB used, hottest 101°C"
    );
    assert!(lines[3].ends_with("1-18 of 1000"), "{lines:#?}");
    let words: Vec<&str> = lines[5].split_whitespace().skip(2).collect();
    assert_eq!(
        words,
        ["0", "h100", "100%", "60°C", "700", "W", "40/80", "healthy", "lease-4"]
    );

    let lines = draw(&mut screen, &[KeyCode::End, KeyCode::Down], 80, 24);
    assert!(
        lines[3].ends_with("983-1000 of 1000") && lines[22].contains("gpu124"),
        "{lines:#?}"
    );
    let lines = draw(&mut screen, &[KeyCode::Right; 5], 80, 24);
    assert!(
        lines[4].contains("TEMP▼") && lines[5].contains("gpu077") && lines[5].contains("101°C"),
        "{lines:#?}"
    );
    let lines = draw(&mut screen, &[KeyCode::Char('r'), KeyCode::End], 80, 24);
    assert!(lines[22].contains("101°C"), "{lines:#?}");

    let lines = draw(&mut screen, &[KeyCode::Tab], 80, 24);
    assert!(
        lines[5].starts_with("lease-4") && lines[5].contains("active"),
        "{lines:#?}"
    );
    let lines = draw(&mut screen, &[KeyCode::Tab], 80, 24);
    assert!(
        lines[5].starts_with('1') && lines[5].contains("on-demand"),
        "{lines:#?}"
    );
    assert_eq!(draw(&mut screen, &[KeyCode::PageDown], 3, 2).len(), 2);
}

#[tokio::test]
async fn outages_are_shown_and_control_characters_are_removed() {
    let mut snapshot = snapshot().await;
    snapshot.cluster.leader_heard_ms_ago = Some(7_000);
    snapshot.gpus[0].label = "a\u{1b}[2J\u{202e}b".to_owned();
    assert!(!text(&snapshot, 200).contains(['\u{1b}', '\u{202e}']));
    let mut screen = Screen::new(snapshot);
    screen.fail("no node\u{1b} responds");
    let lines = draw(&mut screen, &[], 80, 24);
    assert!(
        lines[0].starts_with("NO QUORUM") && lines[23].starts_with("Not updating: no node"),
        "{lines:#?}"
    );
    assert!(
        lines[5].contains("[2J") && !lines.concat().contains(['\u{1b}', '\u{202e}']),
        "{lines:#?}"
    );
}
