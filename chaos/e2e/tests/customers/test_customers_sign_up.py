"""The public page, sign-up and the choice of a tenant, against a real OpenID Connect provider."""

import json
import re

import pytest

from customers import Browser, SignInError, device_login, open_shop
from identity_provider import Person

TRIAL = 5_000_000
RULES = [{"group": "blue", "role": "member", "tenant": "blue"}]


def tariff(shop, text):
    (shop.cluster.root / "tariff.toml").write_text(text)
    return shop.cluster.ok("tariff", "apply", "tariff.toml")


def enrol(shop, name, *groups, **claims):
    shop.provider.people[name] = Person(list(groups) or None, **claims)
    shop.provider.save()


def public(shop, node=0):
    return Browser(shop.cluster.nodes[node]).api("GET", "/v1/public")


def fails(code):
    return pytest.raises(SignInError, match=f"^{code}:")


@pytest.fixture(scope="module")
def started():
    with open_shop(rules=RULES, oidc={"trusted_audiences": ["trusted"]}) as shop:
        shop.provider.register(shop.cluster.add("--simulate", "4xh100", role="worker").address)
        shop.cluster.ok("tenant", "set", "blue")
        tariff(shop, 'new_tenants = { devices = 2, trial_credit = "$5" }\ndiscounts.blue = "50%"\ngpus.h100 = 2')
        yield shop


@pytest.fixture
def shop(started):
    started.operator.ok("PUT", "/v1/storefront", {"sign_up": "open", "sign_ups_per_hour": 1000})
    return started


def test_prices_are_public_only_when_turned_on(shop):
    shop.storefront(sign_up="off")
    assert {key: value for key, value in public(shop).items() if value} == {"sign_up": "off"}
    enrol(shop, "staff", "blue")
    browser = Browser(shop.cluster.nodes[0])
    browser.sign_in("staff")
    [own] = browser.api("GET", "/v1/public")["models"]
    assert (own["on_demand_micros"], own["commitments"][0]["micros"], own["free"]) == (1_000_000, 700_000, 12)
    shop.storefront(public_prices=True)
    [model] = public(shop)["models"]
    assert (model["on_demand_micros"], model["free"]) == (2_000_000, 8)
    assert [tuple(term.values()) for term in model["commitments"]] == [(1, 1_400_000), (12, 1_200_000), (36, 1_000_000)]
    assert min(model["cpu_milli"], model["host_memory_mib"], model["disk_bytes"]) > 0
    assert not re.search("blue|n0|n1|zone", json.dumps(public(shop)))
    assert json.loads(shop.cluster.http("GET", "/v1/public", token="nonsense")[1])["models"][0]["free"] == 8


def test_a_sign_up_creates_one_restricted_tenant(shop):
    with fails("sign-up-required"):
        shop.sign_in("Blue@example.com")
    founder = shop.sign_up("Blue@example.com", shop.cluster.nodes[1], language="zh-CN")
    assert re.fullmatch("blue-[a-z0-9]{6}", founder.tenant)
    assert (founder.session["user"], founder.session["note"]) == ("Blue@example.com", "single sign-on")
    [tenant] = founder.ok("GET", "/v1/tenants")["tenants"]
    assert (tenant["trusted"], tenant["devices_max"]) == (False, 2)
    # Another account at the provider, with the same address.
    with fails("member-unknown"):
        shop.sign_in("blue@example.com", tenant=founder.tenant)
    other = shop.sign_up("blue@example.com")
    assert other.tenant != founder.tenant and (other.session["user"], other.balance()) == ("blue@example.com#2", 0)
    enrol(shop, "Blue@example.com", email="blue@example.com")
    assert shop.sign_up("Blue@example.com").tenant == shop.sign_in("Blue@example.com").tenant == founder.tenant
    assert founder.balance() == TRIAL
    assert founder.ok("GET", "/v1/profile")["language"] == "zh"
    founder.ok("PUT", "/v1/profile", {"language": "en"})
    assert founder.ok("GET", "/v1/profile")["language"] == "en"
    assert shop.sign_up("研发@example.com").tenant.startswith("team-")
    assert shop.sign_up("a--very.long_x.name.indeed@example.com").tenant.startswith("a-very-long-x-")


def test_a_founder_with_a_new_account_is_invited_again(shop):
    tenant = shop.sign_up(name := "recreated@example.com").tenant
    enrol(shop, "new-account", email=name)
    shop.cluster.ok("member", "remove", name.upper(), "--tenant", tenant)
    worker = shop.cluster.nodes[1].address
    shop.cluster.ok("member", "invite", name, "--role", "admin", "--tenant", tenant, "--address", worker)
    assert shop.sign_in("new-account", tenant=tenant).balance() == TRIAL


def test_trial_credit_is_no_payment_and_allows_few_members(shop):
    founder = shop.sign_up("trial@example.com")
    statuses = [founder.http("PUT", f"/v1/members/m{index}", {})[0] for index in range(20)]
    assert [status == 200 for status in statuses] == [True] * 19 + [False]
    shop.cluster.ok("credit", "add", founder.tenant, 10, "--reference", "first")
    founder.ok("PUT", "/v1/members/m19", {})
    for spent in (3_000_000, TRIAL):
        shop.cluster.ok("credit", "charge", founder.tenant, 3, "--reference", spent)
        [invoice] = founder.ok("GET", "/v1/invoices")["invoices"]
        assert (invoice["trial_micros"], invoice["paid_micros"]) == (spent, 10_000_000)


def test_one_mailbox_gets_one_trial(shop):
    names = ["one.box@gmail.com", "OneBox+2@googlemail.com", "a.b@example.com", "a.b+x@example.com", "ab@example.com"]
    assert [shop.sign_up(name).balance() for name in names] == [TRIAL, 0, TRIAL, 0, TRIAL]


@pytest.mark.parametrize(
    ("settings", "code"),
    [({"sign_up": "off"}, "closed"), ({"domains": ["example.org"]}, "domain"), ({"sign_ups_per_hour": 1}, "busy")],
)
def test_a_rejected_attempt_is_not_proposed(shop, settings, code):
    shop.sign_up("first@example.com")
    shop.storefront(**settings)
    before = shop.operator.ok("POST", "/v1/notes", {"subject": "tests", "text": "before"})["index"]
    for _ in range(10):
        with fails(f"sign-up-{code}"):
            shop.sign_up("late@not-example.org")
    # Nodes write entries of their own meanwhile.
    assert shop.operator.ok("POST", "/v1/notes", {"subject": "tests", "text": "after"})["index"] < before + 10
    assert shop.sign_up("first@example.com").balance() == TRIAL


def test_the_operator_reviews_applicants(shop):
    shop.cluster.ok("storefront", "set", "--sign-up", "approval")
    for attempt in (shop.sign_up, shop.sign_up, shop.sign_in):
        with fails("sign-up-pending"):
            attempt("Waits+1@example.com")
    [waiting] = shop.cluster.json("sign-up", "list", "--pending")["sign_ups"]
    shop.cluster.ok("sign-up", "reject", waiting["person"])
    for name in ("Waits+1@example.com", "waits+2@example.com"):
        with fails("sign-up-rejected"):
            shop.sign_up(name)
    shop.cluster.ok("sign-up", "approve", "waits+1@example.com")
    assert shop.sign_in("Waits+1@example.com").tenant == waiting["tenant"]
    assert "no open application" in shop.cluster.cli("sign-up", "approve", "nobody").stderr


def test_an_invitation_is_accepted_only_by_naming_its_tenant(shop, tmp_path):
    host, name = shop.sign_up("host@example.com"), "Guest@Example.com"
    with fails("member-unknown"):
        shop.sign_in(name, tenant=host.tenant)
    host.ok("PUT", "/v1/members/guest@example.com", {})
    with fails("sign-up-required"):
        shop.sign_in(name)
    own = shop.sign_up(name)
    assert shop.sign_in(name).tenant == own.tenant != host.tenant
    assert own.ok("GET", "/v1/profile")["tenants"][1] == {"tenant": host.tenant, "role": "member", "status": "invited"}
    invitation, env = shop.cluster.ok("login", "--print-invitation").strip(), {"HOLDFAST_CONFIG": str(tmp_path)}
    code, output = device_login(shop.cluster, name, env, invitation, "--tenant", host.tenant)
    assert code == 0 and f"role member, tenant {host.tenant}" in output, output
    guest = shop.sign_in(name)
    assert guest.tenant == host.tenant
    assert [one["status"] for one in guest.ok("GET", "/v1/profile")["tenants"]] == ["active", "active"]
    host.ok("DELETE", "/v1/members/guest@example.com")
    assert shop.sign_in(name).tenant == own.tenant


def test_a_rule_grants_access_only_while_the_person_is_in_its_group(shop):
    enrol(shop, "Leaver", "blue")
    session = shop.sign_up("Leaver").session
    assert [session[key] for key in ("person", "role", "tenant")] == ["Leaver@example.com", "member", "blue"]
    enrol(shop, "Leaver", "other")
    with fails("member-unknown"):
        shop.sign_in("Leaver", tenant="blue")


@pytest.mark.parametrize("way", ["rule", "invitation", "sign-up"])
def test_a_member_is_an_account_and_not_an_address(shop, way):
    address, groups = f"{way}@example.org", ["blue"] * (way == "rule")
    first, second, options = f"first-{way}", f"second-{way}", {}
    enrol(shop, first, *groups, email=address)
    if way == "invitation":
        host = shop.sign_up("inviter@example.org")
        host.ok("PUT", f"/v1/members/{address}", {})
        options = {"tenant": host.tenant}

    def enter(account):
        return shop.sign_up(account) if way == "sign-up" else shop.sign_in(account, **options)

    owner = enter(first)
    owner.ok("POST", "/v1/volumes", {"name": "drafts"})
    enrol(shop, first, *groups, email=f"new-{address}")
    enrol(shop, second, *groups, email=address)
    if way == "invitation":
        with fails("member-unknown"):
            enter(second)
    else:
        for _ in range(2):
            other = enter(second)
            assert other.session["user"] == f"{address}#2"
            assert other.ok("GET", "/v1/volumes")["volumes"] == []
            assert len(other.ok("GET", "/v1/profile")["tenants"]) == 1
    renamed = enter(first)
    assert (renamed.tenant, renamed.session["user"]) == (owner.tenant, address)
    assert renamed.ok("GET", "/v1/volumes/drafts")["owner"] == address
    assert renamed.ok("GET", "/v1/profile")["email"] == f"new-{address}"
    if way == "rule":
        shop.cluster.ok("member", "remove", address, "--tenant", "blue")
        with fails("member-unknown"):
            enter(first)
        # A second invitation of the address hands over nothing. A transfer does.
        shop.operator.ok("PUT", f"/v1/members/{address}?tenant=blue", {})
        assert enter(second).ok("GET", "/v1/volumes")["volumes"] == []
        shop.cluster.ok("member", "transfer", address, f"{address}#2", "--tenant", "blue")
        assert enter(second).ok("GET", "/v1/volumes/drafts")["owner"] == f"{address}#2"


def test_a_removed_member_cannot_accept_an_invitation_of_their_old_address(shop):
    host, address = shop.sign_up("employer@example.org"), "desk@example.org"
    enrol(shop, "leaver", email=address)
    host.ok("PUT", f"/v1/members/{address}", {})
    shop.sign_in("leaver", tenant=host.tenant)
    host.ok("DELETE", f"/v1/members/{address}")
    enrol(shop, "leaver", email="elsewhere@example.org")
    host.ok("PUT", f"/v1/members/{address}", {})
    with fails("member-unknown"):
        shop.sign_in("leaver", tenant=host.tenant)


def test_an_account_does_not_share_a_contact_with_its_namesake_in_another_tenant(shop):
    enrol(shop, "earlier", email=(address := "namesake@example.org"))
    founder = shop.sign_up("earlier")
    enrol(shop, "earlier", email="moved@example.org")
    shop.sign_in("earlier")
    enrol(shop, "later", "blue", email=address)
    assert shop.sign_in("later").session["user"] == f"{address}#2"
    assert founder.ok("GET", "/v1/profile")["email"] == "moved@example.org"


def test_an_unverified_address_counts_for_nothing(shop):
    owner = shop.sign_up("owner@example.com")
    enrol(shop, "claimant", email="owner@example.com", email_verified=False)
    with fails("member-unknown"):
        shop.sign_in("claimant", tenant=owner.tenant)
    shop.storefront(domains=["example.com"])
    with fails("sign-up-domain"):
        shop.sign_up("claimant")
    shop.storefront(domains=[])
    claimant = shop.sign_up("claimant")
    profile = claimant.ok("GET", "/v1/profile")
    assert claimant.tenant != owner.tenant and "@" not in claimant.session["person"]
    assert (profile["email"], len(profile["tenants"])) == (None, 1)
    # The tenant, and any money in it, outlasts the verification of another address.
    enrol(shop, "claimant")
    assert shop.sign_up("claimant").tenant == claimant.tenant
    assert claimant.ok("GET", "/v1/profile")["email"] == "claimant@example.com"


def test_the_claims_of_zitadel_and_entra(shop):
    zitadel = {"aud": ["holdfast", "project"], "azp": "holdfast", "groups": {"blue": {"1": "example.com"}}}
    for claims in (zitadel, {**zitadel, "aud": ["holdfast", "trusted"], "azp": None}):
        enrol(shop, "zitadel", id_token=claims)
        assert shop.sign_in("zitadel").tenant == "blue"
    for claims in ({"azp": "project"}, {"azp": None}, {"aud": ["project", "trusted"]}):
        enrol(shop, "zitadel", id_token={**zitadel, **claims})
        with fails("id-token-audience"):
            shop.sign_in("zitadel")
    enrol(shop, "entra", id_token={"_claim_names": {"groups": "src1"}})
    with fails("group-overage"):
        shop.sign_in("entra")


def test_authentiks_defaults_work_from_a_pasted_discovery_url():
    people = {"admin": Person(["admins"], email_verified=False)}
    rules = [{"group": "admins", "role": "operator"}]
    with open_shop(people=people, rules=rules, issuer_path="/application/o/holdfast/", is_open=False) as shop:
        session = shop.sign_in("admin").session
        assert session["role"] == "operator" and re.fullmatch("user-[0-9a-f]{16}", session["person"])


def test_a_trusted_address_matches_invitations_under_any_name_claim():
    people = {name: Person(email_verified=False) for name in ("host", "guest")}
    with open_shop(people=people, oidc={"unverified_email": "trust", "name_claim": "sub"}) as shop:
        assert "every GPU" in shop.cluster.cli("storefront", "set", "--domains", "example.com").stderr
        host, _ = shop.sign_up("host"), shop.sign_up("guest")
        host.ok("PUT", "/v1/members/guest@example.com", {})
        assert len(shop.sign_in("guest", tenant=host.tenant).ok("GET", "/v1/profile")["tenants"]) == 2


@pytest.mark.parametrize(
    ("key", "given", "stored"),
    [
        ("name", " 星河 <GPU> ", "星河 <GPU>"),
        ("url", "GPU.Example.com:7400/", "https://gpu.example.com:7400"),
        ("url", "HTTPS://gpu.example.com:443/#/", "https://gpu.example.com"),
        ("terms_url", "none", None),
        ("support", "Help <help@example.com>", "help@example.com"),
        ("domains", "@B.example, a.example;b.example.", ["a.example", "b.example"]),
        ("public_prices", "Yes", True),
    ],
)
def test_settings_are_normalized(shop, key, given, stored):
    settings = shop.cluster.json("storefront", "set", f"--{key.replace('_', '-')}", given)
    assert (settings[key], settings["sign_up"]) == (stored, "open")


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("name", "two\nlines"),
        ("name", "x" * 81),
        ("url", "http://gpu.example.com"),
        ("url", "https://example.com/console"),
        ("terms_url", "javascript:alert(1)"),
        ("support", "example.com"),
        ("domains", ["*.example.com"]),
        ("domains", ["someone@example.com"]),
        ("domain", ["example.com"]),
        ("sign_ups_per_hour", 0),
    ],
)
def test_an_invalid_setting_is_named(shop, key, value):
    status, problem = shop.operator.http("PUT", "/v1/storefront", {key: value})
    assert status in (400, 422) and key.removesuffix("s") in problem["detail"]


def test_the_trial_credit_can_be_removed(shop):
    assert '-> "none"' in tariff(shop, "new_tenants.trial_credit = 0")
    assert shop.sign_up("no-trial@example.com").balance() == 0
    tariff(shop, "new_tenants.trial_credit = 5")
