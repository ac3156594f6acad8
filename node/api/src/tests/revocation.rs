//! Streams end when their token does, and browsers cannot render an API response as a page.

use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::lane::{Hello, kind};
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_net::router::ClientService;
use holdfast_proto::command::Command;
use holdfast_proto::frame;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;
use reqwest::Method;

use super::client_lane::pair;
use super::document::populated_world;
use crate::Limits;
use crate::lane::LaneService;
use crate::testing::{World, auth_header};

#[tokio::test]
async fn followed_logs_abort_when_their_token_is_revoked_or_expires() {
    let world = World::start().await;
    let (order, client) = (
        LeaseOrder::new(1, 3_600_000, vec!["true".to_owned()]),
        world.client(Some(&world.operator)),
    );
    let accepted = client.command::<LeaseAccepted>(Method::POST, "/v1/leases", &order);
    let lease = accepted.await.unwrap().body.lease;
    let epoch = world.run(lease);
    world.write(lease, epoch, "seen\n", false);
    for (is_relayed, is_revoked) in [(false, true), (true, true), (false, false)] {
        let reader = world.token(Role::ReadOnly, None, Some(Timestamp(world.wall_ms() + 60_000)));
        let mut request = world
            .http()
            .get(world.url(&format!("/v1/leases/{lease}/logs?follow=true&tail=1")));
        if is_relayed {
            request = request.header(FORWARDED, "1");
        }
        let mut response = request
            .header("authorization", auth_header(&reader))
            .send()
            .await
            .unwrap();
        assert!(response.chunk().await.unwrap().is_some());
        if is_revoked {
            world.operate(Command::RevokeToken { token: reader.id });
            world.write(lease, epoch, "secret\n", false);
        } else {
            // Nothing is written, so only the timer can notice.
            world.jump(Duration::from_secs(60));
        }
        assert!(
            response.chunk().await.is_err(),
            "relayed: {is_relayed}, revoked: {is_revoked}"
        );
    }
}

#[tokio::test]
async fn idle_lane_channel_closes_when_its_token_is_revoked() {
    let limits = Limits {
        slow_after: Duration::ZERO,
        ..Limits::default()
    };
    let world = World::start_with(limits).await;
    let bearer = world.token(Role::Operator, None, None);
    let (mut client_end, server_end) = pair();
    let service = std::sync::Arc::new(LaneService::new(&world.api()));
    let serving = tokio::spawn(ClientService::serve(service, server_end, std::sync::Arc::new(|| ())));
    let token = bearer.reveal().expose().clone();
    client_end
        .sink
        .send(frame::encode(kind::HELLO, &Hello { token }))
        .await
        .unwrap();
    assert!(client_end.source.next().await.unwrap().is_some());
    assert_eq!(world.open_streams(), 1);
    world.operate(Command::RevokeToken { token: bearer.id });
    serving.await.unwrap();
    assert_eq!(world.open_streams(), 0);
}

#[tokio::test]
async fn every_response_has_the_sandbox_csp_and_its_own() {
    let (world, lease, _) = populated_world().await;
    for (path, own) in [
        (format!("/v1/leases/{lease}/logs"), "default-src 'none'"),
        ("/nothing".to_owned(), "default-src 'none'"),
        (
            "/v1/usage?format=csv".to_owned(),
            "default-src 'none'; style-src 'unsafe-inline'",
        ),
    ] {
        let request = world.http().get(world.url(&path));
        let response = request
            .header("authorization", auth_header(&world.operator))
            .send()
            .await
            .unwrap();
        let policies = Vec::from_iter(response.headers().get_all("content-security-policy"));
        let sandbox = "sandbox allow-downloads allow-modals; frame-ancestors 'none'";
        assert_eq!(policies, [own, sandbox], "{path}");
    }
}
