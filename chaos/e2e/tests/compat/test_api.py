"""Programs that were written against the newest release keep working. api.sh prepares the inputs."""

import json
import os
from pathlib import Path

import pytest

import compat_cli
import compat_http
import compat_rust
from cluster import Cluster

RELEASED = Path(os.environ["API_RELEASED"])
CURRENT = Path(os.environ["API_CURRENT"])

# Request types that the OpenAPI document does not name.
UNNAMED_REQUESTS = {"TokenRequest", "Control"}
# Hidden re-exports that serve sibling crates, and are not the old path of a released item.
INTERNAL = ("holdfast_client::lane::Dial:", "holdfast_node::client::lane::Dial:")
INTERNAL += ("holdfast_storage::machine::HostNeeds:", "holdfast_storage::machine::Unfit:")
# These have their signatures of 5746a61 again, which node/src/compat/tests.rs pins.
RESTORED = tuple(
    f"holdfast_node::api::{handler}(): changed"
    for handler in (
        *("cluster::set_tariff", "cluster::status", "lease::create", "preview::preview", "quote::quote"),
        *("reservation::create", "reservation::quote", "tenant::limit", "token::create", "webhook::rotate"),
    )
    if "07fe530" in RELEASED.name
)


def assert_none(breaks):
    if report := "\n".join(breaks):
        pytest.fail(report, pytrace=False)


def openapi(binary):
    with Cluster(Path(binary)) as cluster:
        cluster.add("--simulate", "1xh100")
        status, body = cluster.http("GET", "/openapi.json", token=cluster.token("operator"))
        assert status == 200, body
        return json.loads(body)


@pytest.fixture(scope="module")
def released_openapi():
    return openapi(os.environ["HOLDFAST_RELEASED"])


@pytest.fixture(scope="module")
def released():
    tree = compat_rust.Tree(RELEASED / "doc")
    assert "holdfast_node::api::lease::create()" in tree.paths, "the rustdoc JSON is incomplete"
    return tree


def test_routes_and_json(released_openapi):
    assert_none(compat_http.breaks(released_openapi, openapi(os.environ["HOLDFAST"])))


def test_commands_and_flags():
    with Cluster() as nodeless:
        assert_none(compat_cli.breaks((RELEASED / "cli.md").read_text(), nodeless.cli))


def test_rust_paths_signatures_and_growth(released, released_openapi):
    requests = compat_http.request_names(released_openapi) | UNNAMED_REQUESTS
    breaks = compat_rust.breaks(released, compat_rust.Tree(CURRENT / "doc"), requests)
    assert_none(line for line in breaks if not line.startswith(INTERNAL + RESTORED))


def test_cargo_semver_checks(released):
    files = [released.files[crate] for crate, _ in released.promised]
    assert_none(report for file in files for report in compat_rust.lint(file, CURRENT / "doc" / file.name))
