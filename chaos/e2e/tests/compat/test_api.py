"""Programs that were written against a release keep working. api.sh prepares the inputs.

The newest release alone would not do: it hides flags and Rust items that earlier ones documented.
"""

import functools
import json
import os
import subprocess
from pathlib import Path

import pytest

import compat_cli
import compat_config
import compat_http
import compat_runtime
import compat_rust
from cluster import Cluster

RELEASES = os.environ["API_RELEASES"].split()
NEW = Path(os.environ["HOLDFAST"])
DOCS = Path(os.environ["API_DOCS"])
CURRENT = Path(os.environ["API_CURRENT"])
ROOT = Path(__file__).parents[4]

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
)
EXEMPT = {"07fe530": INTERNAL + RESTORED}

each_release = pytest.mark.parametrize("release", RELEASES)
# The first release has no CLI reference, and docs/contributing.md lists how its Rust types have grown.
each_later_release = pytest.mark.parametrize("release", RELEASES[1:])


def assert_none(breaks):
    if report := "\n".join(breaks):
        pytest.fail(report, pytrace=False)


def binary(release):
    return Path(os.environ["CACHE"], f"release-{release}", "holdfast")


def released_file(release, path):
    return subprocess.check_output(["git", "show", f"{release}:{path}"], cwd=ROOT, text=True)


@functools.cache
def openapi(program):
    with Cluster(program) as cluster:
        cluster.add("--simulate", "1xh100")
        status, body = cluster.http("GET", "/openapi.json", token=cluster.token("operator"))
        assert status == 200, body
        return json.loads(body)


observe = functools.cache(compat_runtime.observe)


def new_breaks(breaks_of):
    """Omits what the newest release already changed, such as limits that the first one did not describe."""
    released = set(breaks_of(binary(RELEASES[-1])))
    return [line for line in breaks_of(NEW) if line not in released]


def released_tree(release):
    tree = compat_rust.Tree(DOCS / release)
    assert "holdfast_node::api::lease::create()" in tree.paths, "the rustdoc JSON is incomplete"
    return tree


@each_release
def test_routes_and_json(release):
    assert_none(new_breaks(lambda program: compat_http.breaks(openapi(binary(release)), openapi(program))))


@each_later_release
def test_commands_and_flags(release):
    with Cluster() as nodeless:
        assert_none(compat_cli.breaks(released_file(release, "docs/cli.md"), nodeless.cli))


@each_release
def test_metrics(release):
    assert_none(compat_runtime.metric_breaks(observe(binary(release)).metrics, observe(NEW).metrics))


@each_release
def test_workload_variables(release):
    old = observe(binary(release)).variables
    assert_none(new_breaks(lambda program: compat_runtime.variable_breaks(old, observe(program).variables)))


@each_release
def test_configuration_keys(release):
    sample = released_file(release, compat_config.SAMPLE)
    with Cluster(binary(release)) as old, Cluster() as new:
        assert_none(compat_config.key_breaks(compat_config.parser(old), compat_config.parser(new), sample))


@each_release
def test_configuration_defaults(release):
    sample = released_file(release, compat_config.SAMPLE)
    assert_none(compat_config.default_breaks(sample, (ROOT / compat_config.SAMPLE).read_text()))
    # Earlier releases have no support bundle.
    if release in RELEASES[2:]:
        for text in ("", sample):
            old, new = (compat_config.effective(program, text) for program in (binary(release), NEW))
            assert_none(compat_config.value_breaks(old, new))


@each_later_release
def test_rust_paths_signatures_and_growth(release):
    requests = compat_http.request_names(openapi(binary(release))) | UNNAMED_REQUESTS
    breaks = compat_rust.breaks(released_tree(release), compat_rust.Tree(CURRENT / "doc"), requests)
    assert_none(line for line in breaks if not line.startswith(EXEMPT.get(release, ())))


@each_later_release
def test_rust_under_cargo_semver_checks(release):
    released = released_tree(release)
    files = [released.files[crate] for crate, _ in released.promised]
    assert_none(report for file in files for report in compat_rust.lint(file, CURRENT / "doc" / file.name))
