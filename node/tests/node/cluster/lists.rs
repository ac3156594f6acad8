//! Long lists: paging, filters and name lookup.

use futures_util::{StreamExt, stream};
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_storage::machine::state::ENDED_LEASES_MAX;
use reqwest::Method;

use super::*;

/// Requests and releases a lease, and returns its ID.
async fn end_one(client: &Client, name: &str) -> String {
    let mut request = LeaseOrder::new(1, 60_000, vec!["true".to_owned()]);
    request.label = name.parse().ok();
    let accepted = client
        .command::<LeaseAccepted>(Method::POST, "/v1/leases", &request)
        .await;
    let lease = accepted.unwrap().body.lease;
    let path = format!("/v1/leases/{lease}");
    client.command::<Applied>(Method::DELETE, &path, &()).await.unwrap();
    lease.to_string()
}

async fn end_many(client: &Client, count: usize) -> Vec<String> {
    let ended = stream::iter(0..count).map(|_| end_one(client, "sweep"));
    ended.buffer_unordered(32).collect().await
}

fn ids(page: &Value) -> Vec<String> {
    let leases = page["leases"].as_array().unwrap().iter();
    leases.map(|lease| lease["id"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn ended_leases_are_paged_and_found_by_name_while_they_move_into_the_archive() {
    let _slot = cluster_slot().await;
    let cluster = cluster(1).await;
    cluster.json(&["cordon", "a1"]).await.unwrap();
    let client = cluster.client().unwrap();
    let first = end_one(&client, "first").await;
    let mut ended = end_many(&client, ENDED_LEASES_MAX + 200).await;
    ended.push(first.clone());
    ended.sort();
    // The index follows the log in the background.
    let counted = |total: usize| move |list: &Value| (list["total"] == total).then_some(());
    until(&cluster, &["leases", "--ended"], counted(ended.len())).await;
    assert_eq!(cluster.json(&["show", "first"]).await.unwrap()["id"], first);
    let mut listed = ids(&cluster.json(&["leases", "--ended", "--limit", "all"]).await.unwrap());
    listed.sort();
    assert_eq!(listed, ended);

    let path = "/v1/leases?ended=true&limit=150";
    let mut page: Value = client.get(path).await.unwrap().body;
    let mut listed = ids(&page);
    end_many(&client, 300).await;
    until(&cluster, &["leases", "--ended"], counted(ended.len() + 300)).await;
    while let Some(next) = page["next"].as_str() {
        page = client.get(&format!("{path}&cursor={next}")).await.unwrap().body;
        listed.extend(ids(&page));
    }
    listed.sort();
    assert_eq!(listed, ended);
}
