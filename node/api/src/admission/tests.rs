#![allow(clippy::unwrap_used)]

use axum::response::IntoResponse;
use holdfast_base::env::Clock;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::id::{RequestId, TokenId};

use super::*;
use crate::command::issue;
use crate::testing::{World, name};

fn tenant(text: &str) -> Party {
    Party::Tenant(name(text))
}

fn status<T>(admitted: Result<T, Failure>) -> u16 {
    admitted.map_or_else(|failure| failure.problem().status, |_| 200)
}

#[tokio::test]
async fn tenants_leave_room_for_each_other_and_for_operators() {
    let world = World::start().await;
    let api = world.api();
    let mut held = vec![api.admit_requests(&tenant("t0"), 1_030).unwrap()];
    assert_eq!(held[0].count(), 256);
    assert_eq!(status(api.admit_requests(&tenant("t0"), 1)), 429);
    held.extend(["t1", "t2", "t3"].map(|other| api.admit_requests(&tenant(other), 1_030).unwrap()));
    assert_eq!(Vec::from_iter(held.iter().map(Permit::count)), [256, 256, 192, 96]);
    for party in [tenant("t4"), Party::Anonymous, Party::Node] {
        assert_eq!(status(api.admit_requests(&party, 1)), 200, "{party:?}");
    }
    held.extend((5..20).filter_map(|other| api.admit_requests(&tenant(&format!("t{other}")), 1_030).ok()));
    for (party, expected) in [(tenant("t4"), 503), (Party::Anonymous, 503), (Party::Node, 200)] {
        assert_eq!(status(api.admit_requests(&party, 1)), expected, "{party:?}");
    }
    held.clear();
    assert_eq!(status(api.admit_requests(&tenant("t0"), 1)), 200);
    assert_eq!(api.admission.requests.taken(), 0);
}

#[tokio::test]
async fn streams_and_queued_leases_are_limited_per_tenant() {
    let world = World::start().await;
    for level in 2..=holdfast_proto::version::LATEST {
        world.apply_as_node(Command::RaiseMachineLevel { level });
    }
    let api = world.api().with_tenant_limits(TenantLimits {
        streams_max: 1,
        queued_leases_max: 2,
        ..TenantLimits::default()
    });
    let caller = |role| Caller {
        token: world.token(role, Some("default"), None).id,
        role,
        tenant: Some(name("default")),
        project: None,
    };
    let (limited, operator) = (caller(Role::Tenant), caller(Role::Operator));
    let _open = api.admit_stream(&api.party(&limited)).unwrap();
    let second_token = Caller {
        token: TokenId(1),
        ..limited.clone()
    };
    assert_eq!(status(api.admit_stream(&api.party(&second_token))), 429);
    assert_eq!(status(api.admit_stream(&api.party(&operator))), 200);

    let _downloads = [(); DOWNLOADS_MAX.1 as usize].map(|()| api.admit_download(&api.party(&limited)).unwrap());
    assert_eq!(status(api.admit_download(&api.party(&limited))), 429);
    assert_eq!(status(api.admit_download(&api.party(&operator))), 200);

    let client_ms = world.wall_ms();
    let create = async |caller: &Caller, random| {
        let order = LeaseOrder::new(1, 60_000, vec!["true".to_owned()]);
        let command = crate::order::command(order, name("default"));
        issue(&api, caller, RequestId { client_ms, random }, command).await
    };
    let first = create(&limited, 1).await.unwrap();
    create(&limited, 2).await.unwrap();
    let full = create(&limited, 3).await.unwrap_err();
    assert_eq!(full.problem().code, code::QUEUE_FULL);
    let response = full.into_response();
    assert_eq!(response.status(), 429);
    assert_eq!(response.headers()["retry-after"], "60");
    assert_eq!(create(&limited, 1).await.unwrap().index, first.index, "a retry");
    assert_eq!(status(create(&operator, 4).await), 200);
}
