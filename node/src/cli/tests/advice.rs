//! Notices and suggestions that tell a renter what happens next.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_shows_a_drain_that_will_stop_it() {
    let (world, user) = accounts::billing_operator().await;
    let accepted = user
        .run("lease 1xh100 --for 1h --yes --detach --name job -- true")
        .await;
    world.run(accepted.out.trim().parse().unwrap());
    for (change, is_shown) in [
        ("node drain n1 --deadline 2h --detach", false),
        ("node drain n1 --deadline 10m --detach", true),
        ("node uncordon n1", false),
    ] {
        assert_eq!(user.run(change).await.code, code::DONE, "{change}");
        let list = user.run("node list").await;
        assert_eq!(list.out.contains(",draining"), change.contains("drain"), "{list:?}");
        for line in ["show job", "why job"] {
            let shown = user.run(line).await;
            assert_eq!(
                shown.out.contains("its node is draining"),
                is_shown,
                "{change}: {shown:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_names_the_same_end_cause_as_show() {
    let (world, user) = accounts::billing_operator().await;
    let accepted = user
        .run("lease 1xh100 --for 1h --yes --detach --tenant blue -- true")
        .await;
    world.run(accepted.out.trim().parse().unwrap());
    let show = format!("show {}", accepted.out.trim());
    assert!(!user.run(&show).await.out.contains("not metered"));
    assert_eq!(user.run("tenant suspend blue").await.code, code::DONE);
    for line in ["ps", show.as_str()] {
        let shown = user.run(line).await;
        assert!(shown.out.contains("ending (suspended)"), "{shown:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spellings_from_other_clouds_work_or_name_the_command() {
    let (_world, user) = operator().await;
    for (line, expected) in [
        ("terminate dev", "holdfast workspace delete NAME"),
        ("start dev", "holdfast workspace start NAME"),
        ("billing", "holdfast invoice show"),
        ("workspace snapshot dev", "holdfast workspace fork NAME COPY"),
        ("history", "holdfast why LEASE"),
        ("rm dev", "holdfast release LEASE"),
        ("pull ubuntu", "holdfast run --image IMAGE"),
        ("run -it ubuntu bash", "--kind session"),
        ("run 1xh100 -p 8888:8888 -- true", "--port 8888"),
        ("volume create data --size 10G", "'--size' found\n\nUsage:"),
        ("release reservation-3", "`holdfast reservation delete`"),
        ("lease bill reservation-3", "`holdfast invoice show` lists its charges"),
        ("run 1xh100 --port 8888/http,22/tcp -- true", "invalid value '22/tcp'"),
        ("run 1xh100 --port 0 -- true", "from 1 to 65535"),
    ] {
        let failed = user.run(line).await;
        assert_eq!(failed.code, code::USAGE, "{line}");
        assert!(failed.err.contains(expected), "{failed:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bill_mentions_other_leases_only_if_the_name_was_reused() {
    let (_world, user) = accounts::billing_operator().await;
    for is_reused in [false, true] {
        for change in ["lease 1xh100 --for 1h --yes --detach --name job -- true", "release job"] {
            assert_eq!(user.run(change).await.code, code::DONE, "{change}");
            let bill = user.run("lease bill job").await;
            assert_eq!(bill.err.contains("other leases named job"), is_reused, "{bill:?}");
        }
    }
}
