"""Fixtures for containers. Also fails a skipped test when HOLDFAST_NO_SKIP is set, unless it only lacks data."""

import os
import uuid

import pytest

import services
from tenancy import Tenant, rental_cluster


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.skipped and "HOLDFAST_NO_SKIP" in os.environ:
        reason = str(report.longrepr)
        if "HOLDFAST_DATA" in os.environ or "HOLDFAST_DATA" not in reason:
            report.outcome, report.longrepr = "failed", reason
    return report


@pytest.fixture(scope="session")
def rental():
    """A shared cluster of three voters that runs sandboxed tenants."""
    with rental_cluster() as cluster:
        yield cluster


@pytest.fixture
def tenant(rental):
    """A new, sandboxed tenant of a healthy cluster. No test may get a node cordoned."""
    rental.reset()
    yield Tenant(rental, f"t{uuid.uuid4().hex[:8]}")
    assert [node["launch_failures"] for node in rental.view().values()] == [0, 0, 0]


@pytest.fixture(scope="session")
def public(tmp_path_factory):
    """An image registry that needs no login."""
    with services.registry(tmp_path_factory.mktemp("registry"), private=False) as registry:
        yield registry


@pytest.fixture(scope="session")
def image(public, tmp_path_factory):
    return public.push(services.build_image(tmp_path_factory.mktemp("image"), "base"), "team/base:1")


@pytest.fixture(scope="session")
def image_archive(tmp_path_factory):
    directory = tmp_path_factory.mktemp("archive")
    layout = services.build_image(directory, "base")
    services.call("skopeo", "copy", f"oci:{layout}", f"oci-archive:{directory}/image.tar")
    return directory / "image.tar"


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    directory = tmp_path_factory.mktemp("archive")
    services.call(
        "skopeo",
        "copy",
        "--quiet",
        f"oci:{services.build_image(directory, 'base')}",
        f"oci-archive:{directory}/image.tar",
    )
    return directory / "image.tar"


@pytest.fixture(scope="module")
def debian(tmp_path_factory):
    directory = tmp_path_factory.mktemp("debian")
    layout = f"{directory}/layout:1"
    services.call("umoci", "init", "--layout", directory / "layout")
    services.call("umoci", "new", "--image", layout)
    services.call("umoci", "raw", "add-layer", "--image", layout, os.environ["DEBIAN_ROOT"])
    services.call("skopeo", "copy", "--quiet", f"oci:{layout}", f"oci-archive:{directory}/debian.tar")
    return directory / "debian.tar"
