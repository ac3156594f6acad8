//! Paging and filters of every list.

use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::command::Command;
use holdfast_proto::id::LeaseId;
use holdfast_proto::tenant::{Quota, Role};
use serde_json::{Value, json};

use super::document::populated_world;
use crate::backend::CommittedState;
use crate::list::table::{LISTS, Sort};
use crate::parameter::Kind;
use crate::route::openapi::served;
use crate::testing::{World, name};

async fn get(world: &World, path: &str) -> Value {
    world.client(Some(&world.operator)).get(path).await.unwrap().body
}

fn request(world: &World, tenant: &str, label: &str) -> LeaseId {
    let (tenant, quota) = (name(tenant), Quota { devices_max: 64 });
    world.operate(Command::SetTenant {
        tenant: tenant.clone(),
        quota,
    });
    let mut order = LeaseOrder::new(1, 3_600_000, vec!["true".to_owned()]);
    order.label = Some(name(label));
    world.operate(crate::order::command(order, tenant));
    *world.state().leases.last().unwrap().0
}

fn column(page: &Value, field: &str) -> Vec<Value> {
    let leases = page["leases"].as_array().unwrap();
    leases.iter().map(|lease| lease[field].clone()).collect()
}

#[tokio::test]
async fn the_pages_of_every_list_add_up_to_the_whole() {
    let (world, lease, _) = populated_world().await;
    for tenant in ["red", "blue", "red"] {
        request(&world, tenant, "job");
        world.token(Role::Tenant, Some(tenant), None);
    }
    for list in &*LISTS {
        let path = list.path.replace("{lease}", &lease.to_string());
        // Running costs and forecasts move with the clock.
        let items = |page: &Value| -> Vec<Value> {
            let mut items = page[list.member].as_array().unwrap().clone();
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                item.retain(|name, _| {
                    ![
                        "so_far_micros",
                        "as_of_ms",
                        "starts_by_ms",
                        "failover",
                        "balance_micros",
                        "spent_micros",
                    ]
                    .contains(&&**name)
                });
            }
            items
        };
        let whole = get(&world, &path).await;
        assert_eq!(
            (&whole["total"], whole.get("next")),
            (&json!(items(&whole).len()), None),
            "{path}"
        );
        let (mut joined, mut cursor) = (Vec::new(), Some(String::new()));
        while let Some(parameter) = cursor {
            let page = get(&world, &format!("{path}?limit=1{parameter}")).await;
            assert!(
                page["total"] == whole["total"] && items(&page).len() <= 1,
                "{path}: {page}"
            );
            joined.extend(items(&page));
            cursor = page["next"].as_str().map(|next| format!("&cursor={next}"));
        }
        assert_eq!(joined, items(&whole), "{path}");
        let count = get(&world, &format!("{path}?limit=0")).await;
        assert_eq!((&count["total"], items(&count).len()), (&whole["total"], 0), "{path}");
    }
}

#[test]
fn filters_and_sort_keys_refer_to_existing_fields() {
    fn has(document: &Value, schema: &Value, path: &[&str]) -> bool {
        let parts = schema["allOf"].as_array();
        match (schema["$ref"].as_str(), path) {
            (_, []) => !schema.is_null(),
            (Some(reference), _) => has(document, document.pointer(&reference[1..]).unwrap(), path),
            _ if schema["type"] == "array" => has(document, &schema["items"], path),
            _ if parts.is_some() => parts.unwrap().iter().any(|part| has(document, part, path)),
            (None, [member, rest @ ..]) => has(document, &schema["properties"][member], rest),
        }
    }
    let document = served();
    for list in &*LISTS {
        let response = &document["paths"][list.path]["get"]["responses"]["200"]["content"]["application/json"];
        let order = list
            .order
            .iter()
            .map(|(Sort::Ascending(at) | Sort::Descending(at) | Sort::First(at, _))| at);
        for pointer in list.filters.iter().flat_map(|filter| filter.fields).chain(order) {
            let path: Vec<&str> = [list.member].into_iter().chain(pointer.split('/').skip(1)).collect();
            assert!(has(&document, &response["schema"], &path), "{}: {pointer}", list.path);
        }
        assert!(
            list.filters
                .iter()
                .all(|filter| !matches!(&filter.kind, Kind::AnyOf(words) if words.is_empty()))
        );
    }
}

#[tokio::test]
async fn filters_return_the_matching_items() {
    let (world, lease, _) = populated_world().await;
    let (_, released) = (request(&world, "red", "train"), request(&world, "blue", "train"));
    world.operate(Command::ReleaseLease { lease: released });
    let last = world.state().leases.get(&released).unwrap().requested_at.0;
    for (path, total) in [
        ("leases?status=active".to_owned(), 1),
        ("leases?status=pending,ended".to_owned(), 3),
        ("leases?status=pending&ended=true".to_owned(), 0),
        ("leases?name=train".to_owned(), 1),
        ("leases?name=train&ended=true&tenant=blue".to_owned(), 1),
        ("leases?project=other".to_owned(), 0),
        ("leases?node=n1".to_owned(), 1),
        (format!("leases?since_ms={}", last + 1), 0),
        (format!("leases?until_ms={}", last + 1), 3),
        ("queue?tenant=red".to_owned(), 1),
        ("nodes?status=ready,lost&zone=a".to_owned(), 1),
        ("nodes?label=cooling%3Dliquid".to_owned(), 0),
        (format!("gpus?lease={}", lease.index), 1),
        (format!("gpus?leased=false&node={}", world.node), 7),
        ("reservations?tenant=red".to_owned(), 0),
        ("tenants?name=red".to_owned(), 1),
        ("tokens?role=operator&state=valid".to_owned(), 1),
        ("tokens?kind=join".to_owned(), 0),
        ("subscriptions?name=kept".to_owned(), 1),
        ("webhooks?name=hook-kept".to_owned(), 1),
        ("secrets?name=gone&consistency=stale".to_owned(), 1),
        ("images?name=vllm".to_owned(), 1),
    ] {
        assert_eq!(get(&world, &format!("/v1/{path}")).await["total"], total, "{path}");
    }
    let red = world.client(Some(&world.token(Role::Tenant, Some("red"), None)));
    for (path, total) in [
        ("leases", 1),
        ("leases?tenant=default", 0),
        ("queue", 1),
        ("tenants", 1),
    ] {
        let page: Value = red.get(&format!("/v1/{path}")).await.unwrap().body;
        assert_eq!(page["total"], total, "{path}");
    }
}

#[tokio::test]
async fn search_finds_a_part_of_a_name_or_the_start_of_an_id() {
    let (world, _, _) = populated_world().await;
    let tune = request(&world, "red", "Llama-Tune");
    let released = request(&world, "blue", "llama-eval");
    world.operate(Command::ReleaseLease { lease: released });
    for (query, expected) in [
        ("search=a-tu".to_owned(), vec![tune]),
        (
            "search=%20LLAMA%20&status=pending,ended".to_owned(),
            vec![released, tune],
        ),
        ("search=llama&ended=true".to_owned(), vec![released]),
        ("search=llama&tenant=blue".to_owned(), vec![]),
        ("search=mistral".to_owned(), vec![]),
        (format!("search={tune}"), vec![tune]),
        (format!("search={}", tune.index), vec![tune]),
    ] {
        let page = get(&world, &format!("/v1/leases?{query}")).await;
        assert_eq!(json!(column(&page, "id")), json!(expected), "{query}");
    }
    let red = world.client(Some(&world.token(Role::Tenant, Some("red"), None)));
    let page: Value = red.get("/v1/leases?search=llama&ended=true").await.unwrap().body;
    assert_eq!(page["total"], 0);
}

#[tokio::test]
async fn cursor_stays_valid_while_leases_are_added_and_released() {
    for (path, expected) in [
        ("/v1/leases", vec!["c", "b", "a"]),
        ("/v1/queue", vec!["c", "d", "e", "f"]),
    ] {
        let world = World::start().await;
        let mut ids: Vec<_> = ["a", "b", "c", "d", "e"]
            .map(|label| (label, request(&world, "red", label)))
            .into();
        let field = if path == "/v1/queue" { "lease" } else { "id" };
        let first = get(&world, &format!("{path}?limit=2")).await;
        for lease in column(&first, field) {
            world.operate(Command::ReleaseLease {
                lease: serde_json::from_value(lease).unwrap(),
            });
        }
        ids.push(("f", request(&world, "red", "f")));
        let cursor = first["next"].as_str().unwrap();
        let rest = column(&get(&world, &format!("{path}?cursor={cursor}")).await, field);
        let label = |id: &Value| ids.iter().find(|(_, lease)| json!(lease) == *id).unwrap().0;
        assert_eq!(rest.iter().map(label).collect::<Vec<_>>(), expected);

        let client = world.client(Some(&world.operator));
        let foreign = client
            .get::<Value>(&format!("/v1/gpus?cursor={cursor}"))
            .await
            .unwrap_err();
        assert_eq!(foreign.problem().unwrap().code, "cursor-invalid");
    }
}
