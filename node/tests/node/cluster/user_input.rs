//! Parsing of user-entered values, through the CLI and the API.

use std::os::unix::fs::PermissionsExt;

use holdfast_base::error::chain;
use holdfast_client::credentials::Credentials;
use reqwest::Method;
use serde_json::json;

use super::*;

/// One node with two A100s and two RTX 4090s.
async fn mixed() -> LocalCluster {
    let spec = LocalSpec::new("a1", "a", "A100-80GB:2, 2 x RTX 4090");
    let cluster = LocalCluster::start(program(), &[spec]).await.unwrap();
    until(&cluster, &["nodes"], |list| {
        (list["nodes"][0]["devices_free"] == 4).then_some(())
    })
    .await;
    cluster
}

/// Runs a command whose arguments are separated by semicolons; returns its exit code, stdout and stderr.
async fn run_line(cluster: &LocalCluster, line: &str) -> (i32, String, String) {
    let output = run(cluster, &line.split(';').collect::<Vec<_>>()).await;
    (
        output.status.code().unwrap(),
        text(&output.stdout),
        text(&output.stderr),
    )
}

/// The `lease-requested` event of the lease that a command creates.
async fn requested(cluster: &LocalCluster, line: &str) -> Value {
    let (code, lease, error) = run_line(cluster, &format!("{line};--yes;--detach;--;true")).await;
    assert_eq!(code, 0, "{line}: {error}");
    let events = ["events", "--lease", lease.trim(), "--type", "lease-requested"];
    cluster.json(&events).await.unwrap()[0]["data"].clone()
}

#[tokio::test]
async fn every_command_takes_the_same_gpu_names() {
    let _slot = cluster_slot().await;
    let cluster = mixed().await;
    for (gpus, placed) in [
        ("A100:2", "2xa100"),
        ("a100", "1xa100"),
        ("1XA100", "1xa100"),
        ("1x4090", "1xrtx4090"),
        ("1xRTX 4090", "1xrtx4090"),
        ("1xA100-80GB", "1xa100"),
        ("1xNVIDIA A100-SXM4-80GB", "1xa100"),
        ("any;--prefer;A100 80GB=5", "1xa100"),
    ] {
        let (_, out, error) = run_line(&cluster, &format!("plan;{gpus}")).await;
        assert!(out.contains(placed) && error.is_empty(), "{gpus}: {out}{error}");
    }
    let (_, out, error) = run_line(&cluster, "price;set;GeForce RTX 4090;$9").await;
    assert_eq!((out.trim(), &*error), ("rtx4090 now costs 9.00 USD per hour", ""));
    assert_eq!(run_line(&cluster, "reserve;4090:2;--from;1w;--for;2H;--yes").await.0, 0);
    let (_, out, _) = run_line(&cluster, "reservations").await;
    assert!(out.contains("2xrtx4090") && out.contains("18.00 USD"), "{out}");

    for line in ["price;set;H100 SXM;3", "plan;any;--prefer;H100=2", "plan;1x(H100|4090)"] {
        let (code, _, error) = run_line(&cluster, line).await;
        let warning = "warning: no node has h100; the cluster has a100, rtx4090";
        assert_eq!((code, error.trim()), (0, warning), "{line}");
    }

    assert_eq!(run_line(&cluster, "tenant;limit;default;--model;RTX 4090=1").await.0, 0);
    let (code, _, error) = run_line(&cluster, "lease;4090:2;--for;1h;--yes;--;true").await;
    assert!(code == 65 && error.contains("rtx4090"), "{error}");
}

#[tokio::test]
async fn flags_and_job_files_take_the_same_values() {
    let _slot = cluster_slot().await;
    let cluster = mixed().await;
    let file = cluster.path().join("job.toml");
    let job = "\u{feff}gpus = 'RTX 4090'\rfor = 01:30:00\rmemory = '.25Gi'\rcap = '2.90 USD'\rspot = true\r";
    std::fs::write(&file, job).unwrap();
    let from_file = format!("run;--no-upload;-f;{}", file.display());
    for line in ["lease;1x4090;--for;1.5h;--memory;256M;--cap;$2.90;--spot", &from_file] {
        let lease = requested(&cluster, line).await;
        let (request, terms) = (&lease["request"], &lease["terms"]);
        assert_eq!(
            json!([
                request["models"],
                request["memory_mib_per_device"],
                terms["duration"],
                terms["cap_micros"],
                terms["plan"]
            ]),
            json!([["rtx4090"], 256, 5_400_000, 2_900_000, "spot"]),
            "{lease}"
        );
    }
    let overridden = requested(&cluster, &format!("{from_file};--plan;on-demand")).await;
    assert_eq!(overridden["terms"]["plan"], "on-demand");
    assert_eq!(run_line(&cluster, "plan;a100;--spot").await.0, 0);

    std::fs::write(&file, job.replace("USD", "EUR")).unwrap();
    let prices = cluster.json(&["price", "list"]).await.unwrap();
    for line in [
        "price;set;a100;€2",
        "lease;a100;--for;1h;--cap;2 EUR;--yes;--;true",
        "tenant;limit;default;--per-hour;¥60",
        &format!("{from_file};--yes;--;true"),
    ] {
        let (code, _, error) = run_line(&cluster, line).await;
        assert!(code == 64 && error.contains("bills in USD"), "{line}: {error}");
    }
    assert_eq!(cluster.json(&["price", "list"]).await.unwrap(), prices);
    let (_, out, error) = run_line(&cluster, "price;set;a100;.90").await;
    assert!(
        out.contains("0.90 USD") && error.contains("unquoted $2.90"),
        "{out}{error}"
    );
}

#[tokio::test]
async fn the_api_takes_product_names() {
    let _slot = cluster_slot().await;
    let cluster = mixed().await;
    let client = cluster.client().unwrap();
    let send = async |method, path, body: &Value| client.command::<Value>(method, path, body).await.unwrap().body;

    let mut view = client.get::<Value>("/v1/tariff").await.unwrap().body;
    view["tariff"]["version"] = json!(2);
    let price = json!({"model": "RTX 4090", "plan": "on-demand", "micros_per_device_hour": 7});
    view["tariff"]["prices"].as_array_mut().unwrap().push(price);
    send(Method::PUT, "/v1/tariff", &view).await;

    let mut request = json!({"devices": 1, "models": ["RTX 4090", "4090"], "prefer_models": {"RTX 4090": 2}, "duration_ms": 3_600_000});
    let quote = send(Method::POST, "/v1/reservations/quote", &request).await;
    assert_eq!(quote["micros_per_hour"], 7);
    send(Method::POST, "/v1/reservations", &request).await;
    request["command"] = json!(["true"]);
    let quote = send(Method::POST, "/v1/quotes", &request).await;
    assert_eq!(
        json!([quote["offers"][0]["model"], quote["most_micros"]]),
        json!(["rtx4090", 7])
    );
    let preview = send(Method::POST, "/v1/previews", &request).await;
    assert_eq!(preview["members"][0]["models"], json!(["rtx4090"]));
    let accepted = send(Method::POST, "/v1/leases", &request).await;
    let ended = status(&cluster, accepted["lease"].as_str().unwrap(), "ended").await;
    assert_eq!(ended["end_reason"], "completed");
}

#[tokio::test]
async fn credentials_survive_an_editor_and_errors_name_the_line_and_key() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    let original = std::fs::read_to_string(cluster.credentials()).unwrap();
    let token = original
        .lines()
        .find_map(|line| line.strip_prefix("token = "))
        .unwrap()
        .trim_matches('"');
    let file = cluster.path().join("edited.toml");
    let read = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
        Credentials::read(&file)
            .map(Option::unwrap)
            .map_err(|error| chain(&error))
    };
    let windows = format!("\u{feff}{}", original.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [windows.as_bytes(), &utf16, original.replace('\n', "\r  ").as_bytes()] {
        assert_eq!(read(bytes).unwrap().bearer.unwrap().reveal().expose(), token);
    }
    for (from, to, message) in [
        (
            "cluster = \"",
            &*format!("cluster = \"{token}"),
            "line 2: `cluster`: expected a cluster id",
        ),
        (
            "addresses = ",
            &format!("addresses = \"{token}\" #"),
            "line 3: `addresses`: expected a sequence",
        ),
        ("token = \"", "token = ", "line 4: `token`: "),
        ("token = \"", "token = \"x", "line 4: `token`: "),
        ("token = ", "tokn = ", "line 4: unknown field `tokn`"),
        (
            "ca_fingerprint = \"",
            "ca_fingerprint = \"0",
            "line 5: `ca_fingerprint`: does not match",
        ),
        ("-----BEGIN", "BEGIN", "line 6: `ca`: expected a certificate"),
    ] {
        let error = read(original.replace(from, to).as_bytes()).unwrap_err();
        assert!(
            error.contains(message) && !error.contains(&token[token.len() - 16..]),
            "{error}"
        );
    }
}
