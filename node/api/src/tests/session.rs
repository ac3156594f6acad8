//! Session cookies, and the checks against requests from other origins.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, OsEntropy};
use holdfast_client::invitation::{FetchError, Invitation};
use holdfast_proto::command::Command;
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::time::Timestamp;
use reqwest::{Method, Response};
use serde_json::{Value, json};

use super::document::populated_world;
use crate::auth::cookie::copy_to_bearer;
use crate::backend::CommittedState;
use crate::testing::{World, auth_header};

async fn send(world: &World, method: Method, path: &str, headers: &[(&str, &str)]) -> Response {
    let mut request = world.http().request(method, world.url(path));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.send().await.unwrap()
}

fn set_cookie(response: &Response) -> &str {
    response.headers()["set-cookie"].to_str().unwrap()
}

/// Starts a session and returns its `name=value`.
async fn sign_in(world: &World, bearer: &BearerToken) -> String {
    let response = send(
        world,
        Method::POST,
        "/v1/session",
        &[("authorization", &auth_header(bearer))],
    )
    .await;
    let (cookie, attributes) = set_cookie(&response).split_once("; ").unwrap();
    assert!(cookie.starts_with("__Host-"), "{cookie}");
    assert!(attributes.starts_with("Path=/; Secure; HttpOnly; SameSite=Strict"));
    cookie.to_owned()
}

async fn sign_out(world: &World, cookie: &str) -> Response {
    let headers = [("cookie", cookie), ("origin", &world.url("")), ("holdfast-csrf", "1")];
    let response = send(world, Method::DELETE, "/v1/session", &headers).await;
    assert!(set_cookie(&response).ends_with("Max-Age=0"));
    response
}

async fn show(world: &World, cookie: &str) -> Value {
    let response = send(world, Method::GET, "/v1/session", &[("cookie", cookie)]).await;
    response.json().await.unwrap()
}

fn sso_token(world: &World) -> BearerToken {
    let bearer = BearerToken::generate(&OsEntropy);
    let token = AccessToken {
        token: bearer.id,
        secret: bearer.digest(),
        role: Role::ReadOnly,
        tenant: None,
        project: None,
        note: String::new(),
        expires: Some(Timestamp(world.wall_ms() + 600_000)),
    };
    let person = "member@example.com".to_owned();
    let setting = Setting::SignIn { token, person }.into();
    world.apply_as_node(Command::Set { setting });
    bearer
}

#[tokio::test]
async fn the_cookie_works_only_from_its_own_origin() {
    let world = World::start().await;
    let cookie = sign_in(&world, &world.operator).await;
    let origin = world.url("");
    let plain = origin.replace("https", "http");
    let (own, other, csrf) = (
        ("origin", &*origin),
        ("origin", "https://127.0.0.1:1"),
        ("holdfast-csrf", "1"),
    );
    let (site, upgrade) = (|value| ("sec-fetch-site", value), ("upgrade", "websocket"));
    for (method, mut headers, code) in [
        (Method::GET, vec![], None),
        (Method::GET, vec![site("none")], None),
        (Method::GET, vec![site("same-origin")], None),
        (Method::GET, vec![site("same-site")], Some("cross-origin")),
        (Method::GET, vec![site("cross-site")], Some("cross-origin")),
        (Method::GET, vec![other], Some("cross-origin")),
        (Method::GET, vec![upgrade, own], None),
        (Method::GET, vec![upgrade], Some("cross-origin")),
        (Method::GET, vec![upgrade, other], Some("cross-origin")),
        (Method::POST, vec![own, csrf], None),
        (Method::POST, vec![own], Some("csrf-missing")),
        (Method::POST, vec![csrf], Some("cross-origin")),
        (Method::POST, vec![other, csrf], Some("cross-origin")),
        (Method::POST, vec![("origin", "null"), csrf], Some("cross-origin")),
        (Method::POST, vec![("origin", &plain), csrf], Some("cross-origin")),
        (Method::DELETE, vec![other, csrf], Some("cross-origin")),
        (Method::DELETE, vec![own], Some("csrf-missing")),
        (
            Method::GET,
            vec![("authorization", "Bearer x")],
            Some("token-malformed"),
        ),
    ] {
        headers.push(("cookie", &cookie));
        let response = send(&world, method.clone(), "/v1/session", &headers).await;
        let body: Value = response.json().await.unwrap();
        assert_eq!(body["code"].as_str(), code, "{method} {headers:?}");
    }
}

#[tokio::test]
async fn an_http2_request_has_its_authority_in_the_uri_and_several_cookie_headers() {
    let world = World::start().await;
    let mut request = Request::post("https://gpu1:443/v1/notes")
        .header("cookie", "语言=中文".as_bytes())
        .header("cookie", format!("a=b; {}", sign_in(&world, &world.operator).await))
        .header("origin", "https://gpu1")
        .header("holdfast-csrf", "1")
        .body(Body::empty())
        .unwrap();
    copy_to_bearer(&world.api(), &mut request).unwrap();
    assert_eq!(request.headers()["authorization"], auth_header(&world.operator));
}

#[tokio::test]
async fn clusters_on_one_host_keep_their_own_sessions_without_a_quorum() {
    let worlds = [World::start().await, World::start().await];
    let mut cookies = Vec::new();
    for world in &worlds {
        world.leaderless.store(true, Ordering::SeqCst);
        cookies.push(sign_in(world, &world.operator).await);
    }
    for world in &worlds {
        assert_eq!(
            show(world, &cookies.join("; ")).await["token"],
            json!(world.operator.id)
        );
    }
}

#[tokio::test]
async fn signing_out_always_clears_the_cookie_and_revokes_only_single_sign_on() {
    let (world, ..) = populated_world().await;
    let pasted = sign_in(&world, &world.operator).await;
    assert_eq!(sign_out(&world, &pasted).await.status(), 200);
    assert_eq!(show(&world, &pasted).await["role"], "operator");

    let sso = sign_in(&world, &sso_token(&world)).await;
    assert_eq!(show(&world, &sso).await["person"], "member@example.com");
    world.leaderless.store(true, Ordering::SeqCst);
    assert_eq!(sign_out(&world, &sso).await.status(), 503);
    world.leaderless.store(false, Ordering::SeqCst);
    assert_eq!(sign_out(&world, &sso).await.status(), 200);
    assert_eq!(show(&world, &sso).await["code"], "token-revoked");

    let expired = sign_in(&world, &sso_token(&world)).await;
    world.jump(Duration::from_secs(601));
    assert_eq!(show(&world, &expired).await["code"], "token-expired");
    assert_eq!(sign_out(&world, &expired).await.status(), 200);
}

#[tokio::test]
async fn an_invitation_yields_credentials_only_if_the_fingerprint_matches() {
    let world = World::start().await;
    let (client, order) = (
        world.client(Some(&world.operator)),
        json!({ "kind": "access", "role": "read-only" }),
    );
    let made: Value = client.command(Method::POST, "/v1/tokens", &order).await.unwrap().body;
    let line = made["invitation"].as_str().unwrap();
    assert!(line.contains(made["token"].as_str().unwrap()));
    let mut invitation: Invitation = line.parse().unwrap();
    let (matching, other) = tokio::task::spawn_blocking(move || {
        let matching = invitation.fetch_credentials().unwrap();
        invitation.fingerprint[0] ^= 1;
        (matching, invitation.fetch_credentials())
    })
    .await
    .unwrap();
    assert_eq!(
        (&matching.authority, matching.cluster),
        (&world.authority, world.cluster)
    );
    assert!(world.state().access_tokens.contains_key(&matching.bearer.unwrap().id));
    assert!(matches!(other, Err(FetchError::Mismatch(_))));
}
