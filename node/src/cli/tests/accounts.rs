//! Payments, limits and the status of tenants.

use holdfast_proto::version::BILLING;

use super::*;

pub(super) async fn billing_operator() -> (Arc<World>, CliUser) {
    let (world, user) = operator().await;
    for level in world.state().cluster.level + 1..=BILLING {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    assert_eq!(user.run("tenant set blue --trusted").await.code, code::DONE);
    (world, user)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn account_commands_report_their_effect_or_change_nothing() {
    let (_world, user) = billing_operator().await;
    let lease = "lease 1xh100 --for 1h --yes --detach --tenant blue -- true";
    let reserve = "reservation create 2xh100 --for 4h --yes --tenant blue";
    #[rustfmt::skip]
    let script = [
        ("credit limit blue prepaid", code::DONE, "cannot run until a payment"),
        (lease, code::ACCOUNT_BLOCKED, "funds are insufficient"),
        (lease, code::ACCOUNT_BLOCKED, "(balance 0.00"),
        (reserve, code::ACCOUNT_BLOCKED, "the reservation costs 20.00 USD in total"),
        ("credit add blue 100 --reference a", code::DONE, "balance 100.00"),
        ("credit add --tenant blue 0.5 --reference b --note hello", code::DONE, "balance 100.50"),
        ("credit add blue 100 --reference a", code::REJECTED, "nothing was changed"),
        ("credit add blue --tenant blue 1 --reference c", code::USAGE, "expected TENANT AMOUNT"),
        ("credit add 1 --reference c", code::USAGE, "--tenant"),
        ("credit add blue -1 --reference c", code::USAGE, "use an amount such as"),
        ("credit add blue 0 --reference c", code::REJECTED, "amount"),
        ("credit add blue 1JPY --reference c", code::USAGE, "does not convert"),
        ("credit add --tenant blue 1JPY --reference c", code::USAGE, "does not convert"),
        ("credit add bleu 1 --reference c", code::REJECTED, "bleu"),
        ("credit charge blue 20 --reference c", code::DONE, "balance 80.50"),
        ("credit refund blue 1 --reference d", code::USAGE, "--month"),
        ("credit refund blue 1 --reference d --month 1999-01", code::REJECTED, "at most 0.00"),
        ("credit withdraw blue 81 --reference d", code::REJECTED, "at most 80.50"),
        ("credit withdraw blue 80 --reference d", code::DONE, "balance 0.50"),
        ("credit limit --tenant blue 10", code::DONE, "credit limit set to 10.00"),
        ("budget set blue 30", code::DONE, "only warns"),
        ("budget set blue --project vision 5 --stop", code::DONE, "workloads stop"),
        ("balance --tenant blue", code::DONE, "for vision"),
        ("balance", code::DONE, "left (low)"),
        ("budget remove blue --project vision", code::DONE, "has no budget"),
        ("credit limit blue none", code::DONE, "credit limit removed"),
        ("tenant address blue Blue\\nLondon", code::DONE, "updated"),
        ("balance blue", code::DONE, "Blue, London"),
        ("tenant suspend blue", code::DONE, "suspended"),
        ("tenant list", code::DONE, "trusted, suspended"),
        (lease, code::ACCOUNT_BLOCKED, "suspended"),
        ("tenant resume --tenant blue", code::DONE, "active"),
    ];
    for (line, code, text) in script {
        let ended = user.run(line).await;
        assert_eq!(ended.code, code, "{line}: {ended:?}");
        let printed = if code == code::DONE { &ended.out } else { &ended.err };
        assert!(printed.contains(text), "{line}: {ended:?}");
    }
    let account = user.run("balance --tenant blue --json").await.json();
    assert_eq!(account["balance_micros"], 500_000);
    assert_eq!(account["limits"].as_array().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_a_tenant_needs_confirmation() {
    let (_world, script) = billing_operator().await;
    let typing = |answer: &str| CliUser {
        stdin: answer.to_owned(),
        is_terminal: true,
        ..script.clone()
    };
    for (user, status) in [
        (script.clone(), "active"),
        (typing("n\n"), "active"),
        (typing("y\n"), "closed"),
    ] {
        let ended = user.run("tenant close blue").await;
        assert!(ended.err.contains("revokes its tokens"), "{ended:?}");
        assert_eq!(ended.code == code::DONE, status == "closed");
        assert_eq!(
            script.run("--json tenant list").await.json()["tenants"][0]["status"],
            status
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_never_overwrites() {
    let (_world, user) = billing_operator().await;
    for (noun, first, second) in [
        ("tenant", "box", "box --trusted"),
        ("price", "z900 2", "z900 3"),
        ("price", "z900 1 --plan reserved", "z900 2 --plan reserved"),
        ("budget", "box 30", "40 --tenant box"),
        ("budget", "box 5 --project a", "box 6 --project a"),
    ] {
        let created = user.run(&format!("{noun} create {first}")).await;
        assert_eq!(created.code, code::DONE, "{created:?}");
        let again = user.run(&format!("{noun} create {second}")).await;
        assert_eq!(again.code, code::REJECTED, "{again:?}");
        assert!(again.err.contains(&format!("holdfast {noun} set")), "{again:?}");
        assert_eq!(user.run(&format!("{noun} set {first}")).await.code, code::DONE);
    }
    assert_eq!(user.run("tenant show box --json").await.json()["trusted"], false);
}
