//! Members' permissions on the QUIC client lane. `test_customers_members.py` covers the HTTP routes.

use holdfast_base::env::Clock;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::token::TokenMade;
use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::id::{LeaseId, RequestId};
use reqwest::Method;
use serde_json::json;

use super::document::populated_world;
use crate::auth::authenticate;
use crate::backend::CommittedState;
use crate::command::issue_many;
use crate::event::channel;
use crate::testing::name;
use crate::{member, order};

#[tokio::test]
async fn lane_restricts_a_member_to_their_own_leases() {
    let (world, private, _) = populated_world().await;
    let (api, operator) = (world.api(), world.client(Some(&world.operator)));
    let new_token: TokenMade = operator
        .command(Method::POST, "/v1/members/kept/tokens", &json!({}))
        .await
        .unwrap()
        .body;
    let caller = authenticate(&api, &new_token.token.parse().unwrap()).await.unwrap();
    let token = world.state().access_tokens.get(&new_token.id).unwrap().token.clone();
    let commands = [
        order::command(LeaseOrder::new(1, 60_000, vec!["true".to_owned()]), name("default")),
        Command::ReleaseLease { lease: private },
        member::command(CustomerAction::MemberToken("kept".to_owned(), token)),
    ];
    let client_ms = world.wall_ms();
    let requests = (1..).map(|random| RequestId { client_ms, random });
    let results = issue_many(&api, &caller, requests.zip(commands).collect(), 0, true).await;

    let created = results[0].as_ref().unwrap();
    let own = Some(LeaseId::from_index(created.index));
    assert!(!created.events.is_empty() && created.events.iter().all(|event| event.lease() == own));
    assert_eq!(
        [1, 2].map(|at| results[at].as_ref().unwrap_err().problem().status),
        [404, 400]
    );
    let subscribed = channel::open(&api, caller, "subscription=kept").await;
    assert!(subscribed.is_err_and(|failure| failure.problem().code == "administrator-only"));
}
