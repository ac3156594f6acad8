//! Tariff files, quotes, commitments and `tco` on the command line.

use holdfast_storage::machine::LEVEL_MAX;

use super::*;

/// An operator who has applied a tariff with every fee.
async fn operator_with_fees() -> (Arc<World>, CliUser) {
    let (world, user) = operator().await;
    for level in 2..=LEVEL_MAX {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let file = "gpus.h100.spot = 1\ndiscounts.default = '10%'\ntax = { name = 'VAT', rate = '20%' }\nspot.floating = true\n\
                fees = { storage_per_gb_month = 0.02, transfer_per_gb = 0.01, minimum = '1m' }";
    assert_eq!(apply(&user, file, "").await.code, code::DONE);
    (world, user)
}

async fn apply(user: &CliUser, text: &str, flags: &str) -> CliOutput {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    user.run(&format!("tariff apply {} {flags}", file.path().display()))
        .await
}

fn assert_has(text: &str, parts: &[&str]) {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tariff_is_scheduled_shown_and_replaced() {
    let (world, user) = operator_with_fees().await;
    let scheduled = apply(&user, "effective = 2020-01-01\ngpus.h100 = 3", "--effective 2d").await;
    assert_has(
        &scheduled.out,
        &["~ gpus.h100.on_demand = 2.50 -> 3.00 scheduled for 20"],
    );
    let (index, shown) = (world.state().applied.index, user.run("tariff show").await.out);
    assert_has(
        &shown,
        &["h100.on_demand = 2.50", "# ~ gpus.h100.on_demand = 2.50 -> 3.00"],
    );
    for file in [shown, user.run("tariff show --scheduled").await.out] {
        assert_eq!(apply(&user, &file, "--replace").await.out, "no changes\n");
    }
    let dry = apply(&user, "gpus.h100 = 4", "--dry-run").await;
    assert_has(&dry.out, &["2.50 -> 4.00 - the tariff scheduled for", "dry run"]);
    assert_eq!(world.state().applied.index, index);
    let backdated = apply(&user, "effective = 2020-01-01\ngpus.h100 = 4", "").await;
    assert_eq!(backdated.code, code::REJECTED, "{backdated:?}");
    assert_has(
        &user.run("price set h100 0.80").await.err,
        &["will replace this price", "is charged instead"],
    );
    assert_has(&user.run("price list").await.out, &["h100 0.80 USD - 0.80 USD"]);
    assert_eq!(user.run("tariff cancel").await.code, code::DONE);
    assert!(world.state().books.scheduled().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confirmation_names_every_fee() {
    let (_world, mut user) = operator_with_fees().await;
    user.is_terminal = true;
    let prompted = user
        .run("lease 2xh100 --for 1h --spot --max-price 2 --grace 6m10s -- true")
        .await;
    assert_has(
        &prompted.err,
        &[
            "1.80 USD per hour (0.90 per GPU), 1.80 USD for 1h",
            "the spot price floats, up to 3.60 USD per hour (1.80 per GPU)",
            "Up to 6m of the grace period is billed",
            "at least 1m",
            "discount of 10%",
            "0.02 USD per GB-month",
            "0.01 USD per GB.",
            "At most 3.96 USD plus 0.79 USD (VAT at 20%) for GPU time",
        ],
    );
    assert_has(
        &user.run("lease 1xh100 --for 1h --plan reserved -- true").await.err,
        &["overage"],
    );
    assert_eq!(
        user.run("lease 1xh100 --for 1h --max-price 2 -- true").await.code,
        code::USAGE
    );
    let compared = user
        .run("quote 2xh100 --for 10h --checkpoint-size 100GB --keep-checkpoints 730h")
        .await;
    assert_has(
        &compared.out,
        &[
            "Spot h100 costs at most 4.50 USD per hour (2.25 per GPU).",
            "PER GPU-HOUR PER HOUR GPU TIME STORAGE TAX TOTAL AT MOST",
            "2xh100 on demand 2.25 4.50 45.00 2.00 9.40 56.40 56.40",
            "2xh100 spot 0.90 1.80 18.00 2.00 4.00 24.00 56.40",
            "2xh100 1-month commitment 1.575 3.15 2299.50 2.00 460.30 2761.80",
        ],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn amounts_have_the_decimals_of_the_currency() {
    for (currency, rate, total, balance) in [("JPY", "450.5", "53", "500"), ("KWD", "450.500", "52.558", "500.000")] {
        let (_world, mut user) = operator_with_fees().await;
        let file = format!("currency = '{currency}'\ngpus.h100 = 450.5");
        assert_eq!(apply(&user, &file, "--replace").await.code, code::DONE);
        assert_has(
            &user.run("credit add default 500 --reference wire").await.out,
            &[&format!("payment of {balance} recorded; balance {balance} {currency}")],
        );
        user.is_terminal = true;
        assert_has(
            &user.run("lease 1xh100 --for 7m -- true").await.err,
            &[&format!("{rate} {currency} per hour, {total} {currency} for 7m")],
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_a_commitment_needs_confirmation() {
    let (world, mut user) = operator_with_fees().await;
    for invalid in [
        "reserve 2xh100 --yes",
        "reserve 2xh100 --months 1 --for 1h --yes",
        "reserve 2xh100 --months 0 --yes",
    ] {
        assert_eq!(user.run(invalid).await.code, code::USAGE, "{invalid}");
    }
    (user.is_terminal, user.stdin) = (true, "y\n".to_owned());
    let created = user.run("reserve 2xh100 --months 1").await;
    assert_has(
        &created.err,
        &[
            "3.15 USD per hour, 2299.50 USD in total plus 459.90 USD",
            "owes the remaining term",
        ],
    );
    assert_has(&user.run("reservations").await.out, &["1 mo", "2299.50 2299.50"]);
    let unreserve = format!("unreserve {}", created.out.trim());
    user.stdin = "n\n".to_owned();
    for (is_terminal, exit) in [(true, code::REJECTED), (false, code::USAGE)] {
        user.is_terminal = is_terminal;
        let aborted = user.run(&unreserve).await;
        assert_has(&aborted.err, &["still owes the remaining term", "2299.50 USD in all"]);
        assert_eq!((aborted.code, world.state().reservations.len()), (exit, 1));
    }
    assert_has(
        &user.run(&format!("{unreserve} --yes")).await.out,
        &["charged 2299.50 USD"],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tco_takes_the_clusters_rates_or_else_the_catalogs() {
    let (_world, user) = operator_with_fees().await;
    let mut without_cluster = user.clone();
    without_cluster.env.retain(|name, _| name == "HOLDFAST_CONFIG");
    for (who, flags, source, rate) in [
        (&user, "", "cluster", 2_250_000),
        (&user, "--catalog", "catalog", 2_900_000),
        (&user, "4x4090", "catalog", 450_000),
        (&without_cluster, "--purchase $30000", "catalog", 2_900_000),
        (&without_cluster, "--rate on-demand=2", "catalog", 2_000_000),
    ] {
        let report = who.run(&format!("--json tco {flags}")).await.json();
        assert_eq!(report["source"], source, "{flags}: {report}");
        assert_eq!(report["renting"][0]["micros_per_gpu_hour"], rate, "{flags}");
    }
    let total = async |flags| {
        without_cluster.run(&format!("--json tco {flags}")).await.json()["owning"]["total_micros"].as_u64()
    };
    let baseline = total("").await.unwrap();
    for flags in [
        "--years 2",
        "--utilisation 50%",
        "--purchase 100",
        "--resale 50%",
        "--gpu-power 300W",
        "--idle-power 1",
        "--server-power 0",
        "--electricity 0.01",
        "--cooling liquid",
        "--pue 1",
        "--hosting 0",
        "--staff 0",
    ] {
        assert!(total(flags).await.unwrap() < baseline, "{flags}");
    }
    for invalid in [
        "2xany",
        "--pue nan",
        "--utilization 0.7",
        "--resale 101%",
        "--staff €5",
        "--rate 0=1",
        "1xnosuch",
    ] {
        assert_eq!(
            without_cluster.run(&format!("tco {invalid}")).await.code,
            code::USAGE,
            "{invalid}"
        );
    }
    apply(&user, "currency = 'EUR'\ngpus.h100 = 2", "--replace").await;
    assert_has(&user.run("tco").await.err, &["--purchase is required"]);
}
