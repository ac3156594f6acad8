"""The host names and access modes of services. Set SCREENSHOTS to a directory to keep pictures of the console."""

import base64
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import IncompleteRead
from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect

import links
from browser import new_page, sign_in
from cluster import wait
from links import Visitor
from serving import Service, ServingCluster, code, new_service
from test_services_clients import FETCH, GRADIO

APP = """
import asyncio, os, uvicorn
from fastapi import FastAPI, WebSocket
from fastapi.responses import HTMLResponse
app, held = FastAPI(), []
PAGE = "<title>static</title><script>document.title = 'scripted'</script>"
app.get("/")(lambda: HTMLResponse(PAGE, headers={"set-cookie": "own=1; Path=/"}))
app.get("/held")(lambda: len(held))
@app.get("/hold")
async def hold():
    held.append(1)
    await asyncio.Event().wait()
@app.websocket("/socket")
async def greet(socket: WebSocket):
    await socket.accept()
    await socket.send_text("hello")
    await socket.receive()
uvicorn.run(app, port=int(os.environ["PORT"]), timeout_graceful_shutdown=1)
"""
SOCKET = """url => new Promise(done => {
    window.socket = new WebSocket(url);
    socket.onmessage = event => done(event.data);
    socket.onerror = () => done("blocked");
})"""

service = pytest.fixture(new_service, name="service")


@pytest.fixture(scope="module")
def cluster():
    with ServingCluster() as cluster:
        config = cluster.root / "holdfast.toml"
        config.write_text(links.settings(cluster))
        cluster.add_voters("--simulate", "8xh100", "--config", config)
        cluster.ok("tenant", "set", "red", "--trusted")
        yield cluster


@pytest.fixture
def context(cluster):
    with links.browser(cluster.nodes[0]) as context:
        yield context


def visitors(service, url=None):
    return [Visitor(node, url or service.show()["host_url"]) for node in service.cluster.nodes]


def ticket(service, token):
    return service.cluster.ok("service", "open", service.name, "--no-open", env={"HOLDFAST_TOKEN": token}).strip()


def echoed_request(reply):
    assert reply.status == 200, reply.text
    return json.loads(reply.text)


@contextmanager
def cut_stream(visitor):
    with visitor.open("/stream?600", {}) as stream:
        assert stream.readline().startswith(b"data:")
        yield
        with pytest.raises((IncompleteRead, ConnectionError)):
            stream.read()


def test_a_host_serves_one_service_for_its_whole_life(cluster, service):
    url, key = service.create().show()["host_url"], {"x-api-key": service.key}
    stranger = cluster.token("tenant", "--tenant", "red")
    service.ok("update", "--env", "VERSION=2", "--wait")
    for visitor in visitors(service, url):
        for path in ("/healthz", "/v1/models", "/services/red/other/"):
            assert echoed_request(visitor.get(path, **key))["path"] == path
            assert visitor.get(path).status == 401
        assert visitor.get(authorization=f"Bearer {stranger}").status == 404
    api = service.http.get(f"https://{cluster.nodes[0].address}/", headers={"host": visitor.url.netloc})
    assert api.status_code == 421
    service.ok("delete")
    wait(lambda: visitor.get().status == 404, "the host to go")
    assert service.create("--access", "public").show()["host_url"] != url
    assert visitor.get().status == 404


def test_a_sign_in_holds_for_one_host_token_and_mode(cluster, service):
    service.create("--access", "signed-in")
    other = Service(cluster, "other").create("--access", "signed-in")
    path = f"/v1/services/{service.name}/ticket?tenant=default"
    assert cluster.http("POST", path, token=cluster.token("tenant", "--tenant", "red"))[0] == 403
    token = cluster.json("token", "create", "--role", "tenant", "--tenant", "default")
    for visitor in visitors(service, ticket(service, token["token"])):
        headers = echoed_request(visitor.get(cookie=f"{visitor.cookie}; own=1", authorization="Bearer own"))["headers"]
        assert (headers["cookie"], headers["authorization"]) == ("own=1", "Bearer own")
    assert visitors(other)[0].get(cookie=visitor.cookie).status == 401
    assert service.http.get(service.urls[0], headers={"authorization": "", "cookie": visitor.cookie}).status_code == 401
    with cut_stream(visitor):
        service.ok("update", "--access", "private")
    assert visitor.get().status == 401
    service.ok("update", "--access", "signed-in")
    with cut_stream(visitor):
        cluster.ok("token", "revoke", token["id"])
    assert visitor.get().status == 401


def test_anyone_wakes_a_public_service_and_is_metered(service):
    service.create("--access", "public", "--instances", "0", mode="--detach").ok("scale", "0-1")
    visitor, basic = visitors(service)[0], base64.b64encode(f"me:{service.key}".encode()).decode()
    for headers, forwarded in [
        ({"authorization": "Bearer own"}, "Bearer own"),
        ({"authorization": "Bearer own", "x-api-key": service.key}, "Bearer own"),
        ({"authorization": f"Bearer {service.key}"}, None),
        ({"authorization": f"Bearer {service.key[:-1]}"}, None),
        ({"authorization": f"Basic {basic}"}, None),
    ]:
        for got in (echoed_request(visitor.get(**headers)), service.http.post(service.urls[1], headers=headers).json()):
            assert got["headers"].get("authorization") == forwarded and "hfk." not in str(got)
    service.until(lambda shown: (shown["usage"]["requests"], shown["keys"][0]["usage"]["requests"]) == (10, 4))
    with cut_stream(visitor):
        service.ok("update", "--access", "signed-in")
    assert visitor.get().status == 401


def test_anonymous_requests_on_all_gateways_leave_room_for_a_key(service):
    everywhere = visitors(service.create("--access", "public", "--max-concurrency", "4", "--target-concurrency", "2"))
    with ExitStack() as streams:
        statuses = [streams.enter_context(one.open("/stream?600", {})).status for one in everywhere * 2]
        assert statuses == [200] * 3 + [429] * 3
        assert service.http.get(service.urls[0]).is_success


def test_a_full_queue_has_room_for_a_key_until_that_is_revoked(cluster, service):
    service.create("--access", "public", "--queue", "2", command=["sleep", "600"], mode="--detach")
    visitor = visitors(service)[0]
    with ThreadPoolExecutor() as pool:
        anonymous = [pool.submit(visitor.get) for _ in range(2)]
        wait(lambda: any(one.done() for one in anonymous), "a full queue")
        keyed = pool.submit(visitor.get, authorization=f"Bearer {service.key}")
        with pytest.raises(TimeoutError):
            keyed.result(2)
        cluster.ok("service", "key", "revoke", service.name, service.key)
        assert keyed.result().status == 401
        service.ok("update", "--access", "private")
        assert {one.result().status for one in anonymous} == {401, 503}


def test_revocation_ends_requests_that_wait_for_headers_or_still_upload(cluster, service):
    url = service.create(command=[sys.executable, "-c", APP]).urls[0]

    def upload():
        yield b"before"
        cluster.ok("service", "key", "revoke", service.name, service.key)
        wait(lambda: service.http.get(url).status_code == 401, "the revocation")
        yield b"after"

    with ThreadPoolExecutor() as pool:
        held = pool.map(service.http.get, [f"{one}/hold" for one in service.urls])
        wait(lambda: service.http.get(f"{url}/held").json() == 3, "the requests to arrive")
        assert {code(one) for one in [service.http.post(url, content=upload()), *held]} == {(401, "invalid_api_key")}


def test_another_tenants_page_cannot_use_a_sign_in(cluster, service, context):
    command = [sys.executable, "-c", APP]
    url = service.create("--access", "signed-in", command=command).show()["host_url"]
    red, socket = Service(cluster, service.name), url.replace("https", "wss") + "/socket"
    red.ok("create", "1xh100", "--tenant", "red", "--access", "public", "--no-upload", "-y", "--wait", "--", *command)
    own, foreign = context.new_page(), context.new_page()
    own.goto(service.ok("open", "--no-open"))
    foreign.goto(red.ok("open", "--tenant", "red", "--no-open"))
    assert [page.title() for page in (own, foreign)] == ["scripted"] * 2
    assert [page.evaluate(SOCKET, socket) for page in (own, foreign)] == ["hello", "blocked"]
    foreign.evaluate(FETCH, [f"{url}/hold", {"credentials": "include", "mode": "no-cors"}])
    assert service.http.get(f"{service.urls[0]}/held").json() == 0
    assert foreign.evaluate(FETCH, [url, {"credentials": "include"}]) == "blocked"
    assert foreign.evaluate(FETCH, [url, {"headers": {"x-api-key": service.key}}]) == 200
    service.ok("update", "--access", "private")
    own.wait_for_function("socket.readyState === WebSocket.CLOSED")

    foreign.goto(urljoin(service.urls[0], f"/services/red/{red.name}"))
    assert (foreign.title(), context.cookies(foreign.url)) == ("static", [])


def assert_gradio_works(page):
    for name in ("Ada", "Grace", "Edsger"):
        page.get_by_label("name").fill(name)
        page.get_by_role("button", name="Submit").click()
        expect(page.get_by_role("textbox").last).to_have_value(f"Hello {name}")
    expect(page.locator("img[src*='file=']")).to_have_js_property("naturalWidth", 7)


def test_a_default_gradio_app_with_two_instances_works_in_every_mode(cluster, service, context):
    flags = ["--instances", "2", "--env", "GRADIO_ANALYTICS_ENABLED=False"]
    url = service.create(*flags, command=[sys.executable, "-c", GRADIO], mode="--detach").has(2)["host_url"]
    (local := cluster.spawn("service", "open", service.name, "--no-open")).expect("Press Enter")
    assert_gradio_works(links.visit(context, local.output().split()[0]))

    service.ok("update", "--access", "signed-in")
    expect(links.visit(context, url).get_by_role("heading")).to_have_text("You are not signed in")
    assert_gradio_works(links.visit(context, service.ok("open", "--no-open")))

    context.clear_cookies()
    service.ok("update", "--access", "public")
    assert_gradio_works(links.visit(context, url))


def test_only_browsers_stay_on_an_instance(service):
    service.create("--access", "public", "--instances", "2").has(2)
    everywhere, browser = visitors(service), {"sec-fetch-site": "same-origin"}
    assert "set-cookie" not in everywhere[0].get().headers
    first = everywhere[0].get(cookie="__Host-holdfast-instance=lease-1", **browser)
    cookie = first.headers["set-cookie"].split(";")[0]
    assert {echoed_request(one.get(cookie=cookie, **browser))["lease"] for one in everywhere * 2} == {
        echoed_request(first)["lease"]
    }


def test_the_console_opens_a_service_and_shows_its_probation(cluster, service, context):
    service.create("--access", "signed-in").ok("update", "--env", "VERSION=2", "--wait")
    sign_in(page := new_page(context.browser, cluster.nodes[0]), cluster.token("tenant", "--tenant", "default"))
    page.goto(f"/#/services/{service.name}")
    for text in (service.show()["host_url"], "Signed-in", "returns to revision 1"):
        expect(page.get_by_text(text)).to_be_visible()
    with page.expect_popup() as opened:
        page.get_by_role("button", name=f"Open {service.name}").click()
    expect(opened.value.locator("body")).to_contain_text('"version": "2"')
    page.get_by_role("button", name="简体中文").click()
    expect(page.get_by_text("需登录")).to_be_visible()
    if directory := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{directory}/service.png")
