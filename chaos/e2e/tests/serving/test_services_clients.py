"""Official API clients, web frameworks and Chromium, through the gateway."""

import os
import sys
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import urljoin, urlsplit

import anthropic
import httpx2
import openai
import pytest
from playwright.sync_api import expect

from browser import chromium
from cluster import HOST, TIMEOUT
from serving import Service, code, new_service, serving_cluster

FASTAPI = """
import os, uvicorn
from fastapi import FastAPI, Form, HTTPException, UploadFile, WebSocket
from fastapi.middleware.cors import CORSMiddleware
from fastapi.responses import RedirectResponse
app, stored = FastAPI(), {"resp_1": {"id": "resp_1"}}
app.add_middleware(CORSMiddleware, allow_origins=["*"], allow_credentials=True)
app.get("/items/")(lambda: ["pen"])
app.get("/old")(lambda: RedirectResponse("/items/"))
@app.post("/v1/audio/transcriptions")
def transcribe(file: UploadFile, model: str = Form()):
    return {"text": f"{model} {file.size}"}
@app.get("/v1/responses/{id}")
def retrieve(id: str):
    if id not in stored:
        raise HTTPException(404)
    return stored[id]
app.delete("/v1/responses/{id}")(lambda id: stored.pop(id))
@app.websocket("/v1/realtime")
async def realtime(socket: WebSocket):
    await socket.accept()
    await socket.send_json({"type": "session.created"})
uvicorn.run(app, port=int(os.environ["PORT"]))
"""
GRADIO = """
import os, gradio, PIL.Image
greet = lambda name: (f"Hello {name}", PIL.Image.new("RGB", (7, 7)))
gradio.Interface(greet, "text", ["text", "image"]).launch(server_port=int(os.environ["PORT"]))
"""
FETCH = """([url, options]) => fetch(url, options).then(response => response.status, () => "blocked")"""

cluster = pytest.fixture(serving_cluster, scope="module", name="cluster")
service = pytest.fixture(new_service, name="service")


@contextmanager
def new_page(**headers):
    with chromium(f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {HOST}", "--ignore-certificate-errors") as browser:
        page = browser.new_page(extra_http_headers=headers, locale="en-US")
        page.set_default_timeout(TIMEOUT * 1000)
        yield page


@pytest.fixture
def http(cluster):
    with httpx2.Client(verify=cluster.trust, timeout=TIMEOUT, trust_env=False) as client:
        yield client


@pytest.fixture
def origin():
    """Another site, whose error page is enough to run scripts in."""
    with ThreadingHTTPServer((HOST, 0), BaseHTTPRequestHandler) as server:
        Thread(target=server.serve_forever).start()
        yield f"http://{HOST}:{server.server_port}"
        server.shutdown()


def test_an_instance_gets_its_prefix_and_its_own_key_but_no_credential(service, http):
    key, bearer = service.create().key, f"Bearer {service.key}"
    for url in service.urls:
        for headers, forwarded in [
            ({"x-api-key": key}, None),
            ({"x-api-key": key, "authorization": "Bearer EMPTY"}, None),
            ({"x-api-key": f"own, {key}", "authorization": bearer}, None),
            ({"x-api-key": "own", "authorization": bearer}, "own"),
        ]:
            seen = http.get(url, headers=headers | {"x-forwarded-prefix": "/other"}).json()["headers"]
            assert seen.get("x-api-key") == forwarded and "authorization" not in seen
            assert seen["x-forwarded-prefix"] == urlsplit(url).path
        assert code(http.get(url, headers={"x-api-key": "own"})) == (401, "invalid_api_key")


def test_anthropics_client_streams_from_llama_server(service, http):
    server = f"exec llama-server -m {os.environ['MODEL']} --port $PORT -t 1 -c 512 --offline"
    service.create("--health", "/health", "--env", f"PATH={os.environ['PATH']}", command=["sh", "-c", server])
    question, tokens = [{"role": "user", "content": "What is the capital of France?"}], 0
    for url in (service.urls[0], urljoin(service.urls[1], "/")):
        client = anthropic.Anthropic(base_url=url, api_key=service.key, http_client=http, max_retries=0)
        with client.messages.stream(model="a", messages=question, max_tokens=10, extra_body={"temperature": 0}) as s:
            message = s.get_final_message()
        assert "Paris" in message.content[0].text
        tokens += message.usage.input_tokens + (message.usage.cache_read_input_tokens or 0)
    assert [model.id for model in client.models.list()] == [client.models.retrieve(service.name).id] == [service.name]
    service.until(lambda shown: shown["usage"]["input_tokens"] == tokens)


def test_every_kind_of_openai_route_finds_its_service(cluster, service, http):
    decoy = Service(cluster, "decoy").create()
    token, base = cluster.token("tenant", "--tenant", "default"), urljoin(decoy.urls[0], "/v1")
    assert http.get(f"{base}/files", headers={"x-api-key": token}).json()["path"] == "/v1/files"
    service.create("--served-model-name", "org/asr", command=[sys.executable, "-c", FASTAPI])
    assert code(http.get(f"{base}/files", headers={"x-api-key": token})) == (400, "model_missing")

    client = openai.OpenAI(base_url=base, api_key=token, http_client=http, max_retries=0)
    for size in (1, 3_000_000):
        assert client.audio.transcriptions.create(model="org/asr", file=bytes(size)).text == f"org/asr {size}"
    assert client.models.retrieve("org/asr").id == "org/asr"
    options = {"ssl": cluster.trust, "proxy": None}
    with client.realtime.connect(model="org/asr", websocket_connection_options=options) as session:
        assert session.recv().type == "session.created"
    for url in service.urls:
        assert client.with_options(base_url=urljoin(url, "/v1")).responses.retrieve("resp_1").id == "resp_1"
    client.responses.delete("resp_1")
    with pytest.raises(openai.NotFoundError) as gone:
        client.responses.retrieve("resp_1")
    assert gone.value.code == "object_not_found"

    with pytest.raises(openai.NotFoundError, match="no service has the name or model"):
        client.audio.transcriptions.create(model="adapter", file=b"x")
    keyed = client.with_options(api_key=service.key)
    for model in ("adapter", decoy.name):
        assert keyed.audio.transcriptions.create(model=model, file=b"x").text == f"{model} 1"


def test_pages_of_allowed_origins_call_with_a_key_and_without_cookies(service, origin):
    url = service.create(command=[sys.executable, "-c", FASTAPI]).urls[0]
    urls = [f"{url}/items", urljoin(url, "/v1/responses/resp_1"), urljoin(url, "/v1/models")]
    with new_page() as page:
        page.goto(origin)

        def fetch(key, **options):
            return {page.evaluate(FETCH, [one, {"headers": {"x-api-key": key}, **options}]) for one in urls}

        assert [fetch(service.key), fetch("wrong")] == [{200}, {401}]
        assert fetch(service.key, credentials="include") == {"blocked"}
        for allowed, outcome in [("https://app.example", "blocked"), (origin, 200), ("none", "blocked")]:
            service.ok("update", "--allow-origin", allowed)
            service.until(lambda _, outcome=outcome: fetch(service.key) == {outcome})
    assert code(service.http.delete(urls[1], headers={"origin": origin})) == (403, "origin_not_allowed")
    assert service.http.get(urls[1], headers={"origin": f"https://{urlsplit(url).netloc}"}).is_success


def test_fastapi_stays_under_its_prefix(service):
    url = service.create(command=[sys.executable, "-c", FASTAPI]).urls[0]
    with new_page(authorization=f"Bearer {service.key}") as page:
        for path in ("/items", "/old"):
            assert (page.goto(url + path).json(), page.url) == (["pen"], f"{url}/items/")
        # Swagger UI comes from a CDN, so make the request that it would.
        assert "url: '/openapi.json'" in page.goto(f"{url}/docs").text()
        assert page.evaluate(FETCH, ["/openapi.json", {}]) == 200
    assert code(service.http.get(urljoin(url, "/openapi.json"))) == (404, "unknown_path")


def test_a_default_gradio_app_works_at_the_printed_url(service):
    url = service.create("--env", "GRADIO_ANALYTICS_ENABLED=False", command=[sys.executable, "-c", GRADIO]).urls[0]
    assert service.http.get(f"{url}/config").json()["root"] == url
    with new_page(authorization=f"Bearer {service.key}") as page:
        page.goto(f"{url}?a=b")
        assert page.url == f"{url}/?a=b"
        page.get_by_label("name").fill("Ada")
        page.get_by_role("button", name="Submit").click()
        expect(page.get_by_role("textbox").last).to_have_value("Hello Ada")
        expect(page.locator("img[src*='file=']")).to_have_js_property("naturalWidth", 7)


def test_without_a_link_domain_webhooks_arrive_and_open_serves_on_loopback(cluster, service, http):
    url = service.create("--access", "public").urls[0]
    assert service.show().get("host_url") is None
    seen = http.post(f"{url}/hook", content=bytes(1 << 20), headers={"cookie": "shared=1"}).json()
    assert seen["path"] == "/hook" and "cookie" not in seen["headers"]
    for path in ("/v1/models", "/services/default/missing"):
        assert code(http.get(urljoin(url, path))) == (401, "invalid_api_key")
    (child := cluster.spawn("service", "open", service.name, "--no-open")).expect("Press Enter")
    local = child.output().split()[0]
    assert http.get(urljoin(local, "/")).status_code == 403
    assert http.get(local, follow_redirects=True).json()["lease"] == seen["lease"]
