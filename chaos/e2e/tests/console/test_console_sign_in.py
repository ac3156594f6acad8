"""Sign-in against a real OpenID Connect provider: the code flow, the device flow, invitations and contexts."""

import re
import subprocess
from urllib.parse import unquote

import pytest

from cluster import Cluster, wait
from customers import Browser, device_login
from identity_provider import IdentityProvider, Person

BLUE = ["blue-team"]
PEOPLE = {
    "member": Person(["other", *BLUE]),
    "admin": Person([*BLUE, "admins"]),
    "thin": Person(BLUE, id_token={"groups": None, "email_verified": None}),
    "odd": Person(BLUE, id_token={"address": [], "updated_at": "today", "gender": 1, "amr": "pwd", "locale": {}}),
    "rotated": Person(BLUE, signing_key="rotated"),
    "expired": Person(BLUE, id_token={"exp": 1}),
    "audience": Person(BLUE, id_token={"aud": "other"}),
    "issuer": Person(BLUE, id_token={"iss": "https://other.invalid"}),
    "nonce": Person(BLUE, id_token={"nonce": "other"}),
    "forged": Person(BLUE, signing_key="forged"),
    "unverified": Person(BLUE, email_verified=False),
    "outsider": Person(["other"]),
    "orphan": Person(["no-tenant"]),
}
RULES = [
    {"group": "admins", "role": "operator"},
    {"group": "blue-team", "role": "tenant", "tenant": "blue", "project": "vision"},
    {"group": "no-tenant", "role": "tenant", "tenant": "absent"},
]


@pytest.fixture(scope="module")
def provider():
    with IdentityProvider(PEOPLE) as provider:
        yield provider


@pytest.fixture(scope="module")
def cluster(provider):
    """A voter, and a worker without an `[oidc]` section."""
    with Cluster() as cluster:
        voter = cluster.add("--simulate", "1xh100", "--config", provider.write_config(RULES), gpus=False)
        worker = cluster.add("--simulate", "1xh100", role="worker")
        provider.register(voter.address, worker.address)
        cluster.ok("tenant", "set", "blue", "--devices", "1")
        yield cluster


@pytest.mark.parametrize("index", [0, 1], ids=["voter", "worker"])
def test_a_browser_signs_in_and_out_at_any_node(cluster, index):
    browser = Browser(cluster.nodes[index])
    assert browser.api("GET", "/v1/sign-in")["oidc"]["name"] == "Test SSO"
    assert browser.sign_in("member") == "/"
    session = browser.api("GET", "/v1/session")
    assert [session[key] for key in ("person", "role", "tenant", "project")] == [
        "member@example.com",
        "tenant",
        "blue",
        "vision",
    ]
    # A worker passes this write to the leader, which must recognize the session too.
    assert browser.api("DELETE", "/v1/leases/lease-999")["code"] == "lease-unknown"
    assert browser.api("DELETE", "/v1/session") == {"revoked": True}
    assert browser.api("GET", "/v1/session")["code"] == "token-missing"
    assert {token["id"]: token["state"] for token in cluster.json("token", "list")["tokens"]}[
        session["token"]
    ] == "revoked"


@pytest.mark.parametrize(("name", "role"), [("admin", "operator"), ("thin", "tenant"), ("odd", "tenant")])
def test_the_first_rule_applies_to_claims_from_the_id_token_or_user_info(cluster, name, role):
    browser = Browser(cluster.nodes[0])
    assert browser.sign_in(name) == "/"
    assert browser.api("GET", "/v1/session")["role"] == role


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("expired", "the ID token has expired"),
        ("audience", "wrong audience: must contain `holdfast`"),
        ("issuer", "wrong issuer"),
        ("nonce", "nonce mismatch"),
        ("forged", "invalid signature"),
        ("unverified", "has not verified your email address"),
        ("outsider", "outsider@example.com is in no group"),
        ("orphan", "absent"),
        ("nobody", "rejected the sign-in: access_denied"),
    ],
)
def test_each_failure_has_its_own_error(cluster, name, error):
    browser = Browser(cluster.nodes[1])
    assert error in unquote(browser.sign_in(name).removeprefix("/#/?error="))
    assert browser.api("GET", "/v1/session")["code"] == "token-missing"


def test_rotated_keys_are_fetched(cluster):
    # The previous test fetched them a moment ago, and fetches are rate limited.
    wait(lambda: Browser(cluster.nodes[0]).sign_in("rotated") == "/", "the new key", timeout=30)


def test_a_callback_works_once_and_only_in_the_browser_that_started_it(cluster):
    browser, other = (Browser(cluster.nodes[0], stop_at="/callback?") for _ in range(2))
    callback = browser.sign_in("member")
    assert "another browser" in unquote(other.open(callback).headers["location"])
    other.sign_in("admin")
    assert "another browser" in unquote(other.open(callback).headers["location"])
    assert browser.open(callback).headers["location"] == "/"
    assert browser.open(callback).headers["location"].startswith("/#/?error=")


def test_the_cli_signs_in_with_the_device_flow(cluster, tmp_path):
    env = {"HOLDFAST_CONFIG": str(tmp_path)}
    invitation = cluster.ok("login", "--print-invitation").strip()
    code, output = device_login(cluster, "member", env, invitation, "--address", cluster.nodes[1].address)
    assert code == 0 and "signed in as member@example.com (role tenant, tenant blue)" in output, output
    assert cluster.json("leases", env=env)["leases"] == []
    assert cluster.json("logout", env=env) == {"revoked": True}
    assert cluster.cli("leases", env=env).returncode == 77
    code, output = device_login(cluster, "audience", env, "--sso")
    assert code == 77 and "wrong audience" in output, output


def test_an_invitation_needs_no_other_settings(cluster, tmp_path):
    create = ["token", "create", "--role", "tenant", "--tenant", "blue"]
    assert "hfa." not in cluster.cli(*create).stderr
    made = cluster.json(*create)
    invitation = made["invitation"]
    assert f".{made['token']}@" in invitation
    env = {"HOLDFAST_CONFIG": str(tmp_path)}
    wrong = cluster.cli("login", "hfi." + "0" * 64 + invitation[68:], env=env)
    assert "does not match the invitation's fingerprint" in wrong.stderr
    assert not list(tmp_path.iterdir())
    subprocess.run(
        [cluster.binary, "login"], input=f"'{invitation[:90]}\r\n{invitation[90:]}'", text=True, env=env, check=True
    )
    assert (tmp_path / "credentials.toml").stat().st_mode & 0o777 == 0o600
    assert cluster.json("leases", env=env)["leases"] == []

    stored = tmp_path / "credentials.toml"
    foreign = re.sub(r'(?<=cluster = ")[^"]*', lambda found: found[0][:-4] + "0000", stored.read_text())
    stored.write_text(foreign)
    assert "holds the credentials of cluster" in cluster.cli("login", invitation, env=env).stderr
    assert stored.read_text() == foreign
    cluster.ok("login", "--force", invitation, env=env)


def test_contexts_keep_the_operators_credentials(cluster):
    invitation = cluster.json("token", "create", "--role", "tenant", "--tenant", "blue")["invitation"]
    assert "holds an operator token" in cluster.cli("login", invitation).stderr
    assert "only copy" in cluster.cli("logout").stderr
    cluster.ok("login", "--context", "blue", invitation)
    listed = cluster.json("context", "list")["contexts"]
    assert [(row["name"], row["current"]) for row in listed] == [("blue", True), ("default", False)]
    note = ["note", "tests", "hello"]
    assert cluster.cli(*note).returncode == 77
    cluster.ok(*note, env={"HOLDFAST_CONTEXT": "default"})
    cluster.ok("--context", "default", *note, env={"HOLDFAST_CONTEXT": "blue", "HOLDFAST_TOKEN": "other"})
    assert "context `typo` does not exist" in cluster.cli(*note, "--context", "typo").stderr
    assert "invalid context name" in cluster.cli("context", "remove", "../credentials").stderr
    assert "holds a token" in cluster.cli("context", "remove", "blue").stderr
    assert cluster.json("logout") == {"revoked": False}
    cluster.ok("context", "use", "default")
    cluster.ok(*note)
    cluster.ok("context", "use", "blue")
    cluster.ok("context", "remove", "blue")
    cluster.ok(*note)


def test_an_unreachable_provider_is_named(cluster, provider):
    browser = Browser(cluster.nodes[0], stop_at="/callback?")
    callback = browser.sign_in("member")
    provider.stop()
    assert "cannot reach the identity provider" in unquote(browser.open(callback).headers["location"])
    login = cluster.cli("login", "--sso", "--force")
    assert login.returncode == 69 and "cannot reach the identity provider" in login.stderr
