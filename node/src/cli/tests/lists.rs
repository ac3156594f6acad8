//! Long lists, name lookup and command aliases.

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::id::LeaseId;
use holdfast_proto::version::SUBSCRIPTIONS;

use super::*;
use crate::cli::lease_ref::{self, LeaseRef};

fn request(world: &World, name: &str) -> LeaseId {
    let mut lease_request = LeaseOrder::new(1, 3_600_000, vec!["true".to_owned()]);
    lease_request.label = name.parse().ok();
    world.operate(holdfast_api::lease::command(lease_request, "default".parse().unwrap()));
    *world.state().leases.last().unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncated_list_reports_its_total_and_name_lookup_sees_every_lease() {
    let (world, user) = operator().await;
    let first = request(&world, "7b-first");
    world.run(first);
    for _ in 0..1_100 {
        request(&world, "sweep");
    }
    for (line, expected) in [
        ("leases", "100 of 1,101 leases"),
        ("queue --limit 5", "5 of 1,100 waiting"),
    ] {
        let listed = user.run(line).await;
        assert!(
            listed.err.starts_with(expected) && !listed.out.contains(expected),
            "{listed:?}"
        );
    }
    for (line, count, total) in [
        ("leases --limit 1050", 1_050, 1_101),
        ("ls --limit all", 1_101, 1_101),
        ("queue --limit all", 1_100, 1_100),
        ("ps --name 7b-first --node n1 --since 1h", 1, 1),
        ("leases --until 1h", 0, 0),
        ("queue --tenant blue", 0, 0),
    ] {
        let listed = user.run(&format!("--json {line}")).await.json();
        let leases = listed["leases"].as_array().unwrap();
        assert_eq!((leases.len(), &listed["total"]), (count, &total.into()), "{line}");
    }
    let running = user.run("ps --status RUNNING").await;
    assert!(
        running.out.contains("7b-first") && running.err.is_empty(),
        "{running:?}"
    );
    assert_eq!(user.run("--json show 7b-first").await.json()["id"], first.to_string());
    let ambiguous = user.run("release sweep").await;
    assert!(ambiguous.err.contains("and more; specify one by ID"), "{ambiguous:?}");
}

#[test]
fn a_name_may_start_with_a_digit_but_a_number_is_an_id() {
    for name in ["7b", "2026-sweep", "lease-test", "reservation-test"] {
        assert_eq!(lease_ref::parse(name), Ok(LeaseRef::Label(name.parse().unwrap())));
    }
    assert_eq!(lease_ref::parse("12"), Ok(LeaseRef::Id(LeaseId::from_index(12))));
    for mistake in ["", "lease-", "lease-12x", "reservation-12", "99999999999999999999"] {
        assert!(lease_ref::parse(mistake).is_err(), "{mistake}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_continues_after_a_failure() {
    let (world, user) = operator().await;
    let [a, b, twin, other, kept] = ["a", "b", "twin", "twin", "kept"].map(|name| request(&world, name));
    let released = user.run(&format!("release a nobody {a} {twin} twin b")).await;
    assert_eq!(released.code, code::REJECTED);
    assert_eq!(
        (released.out.lines().count(), released.err.lines().count()),
        (3, 2),
        "{released:?}"
    );
    let has_ended = |lease| world.state().leases.get(&lease).unwrap().status.is_ended();
    assert_eq!(
        [a, b, twin, other, kept].map(has_ended),
        [true, true, true, false, false]
    );

    let released = user.run("--json cancel nobody twin").await;
    let lines: Vec<Value> = released.out.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(
        (&lines[0]["lease"], &lines[0]["error"]["code"]),
        (&"nobody".into(), &"lease-unknown".into())
    );
    assert_eq!(lines[1]["lease"], other.to_string());

    assert_eq!(user.run("extend kept --for 1h").await.code, code::DONE);
    let one = user.run("--json release kept").await.json();
    assert_eq!(one, serde_json::json!({ "index": world.state().applied.index }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn help_is_a_command_too() {
    let (_world, user) = operator().await;
    for command in [
        "",
        "lease",
        "lease renew",
        "renew",
        "gpu show",
        "ps",
        "token create",
        "demo",
    ] {
        let help = user.run(&format!("help {command}")).await;
        assert_eq!(help.code, code::DONE, "{help:?}");
        assert_eq!(help.out, user.run(&format!("{command} --help")).await.out);
    }
    for line in ["help nothing", "help release lease-1"] {
        assert_eq!(user.run(line).await.code, code::USAGE, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn show_prints_one_item_of_the_list() {
    let (world, user) = operator().await;
    for level in world.state().cluster.level + 1..=SUBSCRIPTIONS {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    for line in ["tenant create blue", "subscription create feed"] {
        let created = user.run(line).await;
        assert_eq!(created.code, code::DONE, "{created:?}");
    }
    for (noun, key) in [
        ("node", "label"),
        ("gpu", "id"),
        ("tenant", "tenant"),
        ("token", "id"),
        ("subscription", "name"),
    ] {
        let list = user.run(&format!("{noun} list --json")).await.json();
        let name = list[format!("{noun}s")][0][key].as_str().unwrap();
        assert_eq!(user.run(&format!("{noun} show {name} --json")).await.json()[key], name);
        let shown = user.run(&format!("{noun} --stale show {name}")).await;
        assert!(shown.out.lines().next().unwrap().ends_with(name), "{shown:?}");
        assert_eq!(user.run(&format!("{noun} show absent")).await.code, code::REJECTED);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_says_which_leases_it_omits() {
    let (_world, user) = operator().await;
    let queue = user.run("queue").await;
    for expected in ["0 waiting for GPUs", "--after", "--status pending,migrating"] {
        assert!(queue.out.contains(expected), "{queue:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_and_tenants_have_readable_labels() {
    let (_world, user) = operator().await;
    let list = user.run("node list --json").await.json();
    let node = list["nodes"][0]["label"].as_str().unwrap();
    for line in [format!("node show {node}"), "tenant show default".to_owned()] {
        let shown = user.run(&line).await;
        let labels = shown.out.lines().filter_map(|line| line.split("  ").next());
        assert_eq!(Vec::from_iter(labels.take(2)), ["name", "status"], "{shown:?}");
    }
    user.run(&format!("node cordon {node} --reason fan")).await;
    let list = user.run("node list").await;
    assert!(list.out.contains("cordoned: fan"), "{list:?}");
}
