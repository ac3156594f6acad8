"""Email, from its cause to a real SMTP server."""

import re
import signal
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from cluster import Cluster, lease_args, wait
from customers import SignInError, open_shop
from smtp import SENDER, SmtpServer

ZONE = "Asia/Shanghai"


@pytest.fixture(scope="module")
def smtp(tmp_path_factory):
    with SmtpServer(tmp_path_factory.mktemp("smtp"), "starttls", "open sesame") as server:
        yield server


@pytest.fixture(scope="module")
def shop(smtp):
    with open_shop(smtp.section()) as shop:
        shop.storefront(email=True, support="help@example.com")
        (tariff := shop.cluster.root / "tariff.toml").write_text(
            f'billing.time_zone = "{ZONE}"\nfees.storage_per_gb_month = 1'
        )
        shop.cluster.ok("tariff", "apply", tariff)
        yield shop


def add_tenant(cluster, name, language="en"):
    cluster.ok("tenant", "set", name, "--trusted")
    cluster.ok("email", "contact", name, address := f"{name}@example.com", "--language", language)
    return address


def finish(cluster, tenant, script="true"):
    cluster.reaches(lease := cluster.lease(script, "--tenant", tenant, "--notify"), "ended")
    return lease


def await_problem(cluster, text):
    return wait(lambda: text in ((status := cluster.json("email", "show"))["problem"] or "") and status, text, 60)


def await_empty(cluster):
    wait(lambda: cluster.json("email", "show")["queued"] == 0, "an empty outbox", 60)


@pytest.mark.parametrize(("language", "failed", "code"), [("en", "failed", "code: 3"), ("zh", "运行失败", "退出码")])
def test_a_job_reports_its_end_on_request(shop, smtp, language, failed, code):
    cluster, tenant = shop.cluster, f"jobs-{language}"
    to = add_tenant(cluster, tenant, language)
    cluster.run("true", "--tenant", tenant)
    lease = finish(cluster, tenant, "exit 3")
    message = smtp.wait(to)
    assert message.subject.startswith("[Example GPU] ") and message.subject.endswith(f"{lease} {failed}")
    assert code in message.text and f"https://{cluster.nodes[0].address}/#/leases/{lease}\n" in message.text
    assert f"{message.headers['Date'].datetime.astimezone(ZoneInfo(ZONE)):%F %R} ({ZONE})" in message.text
    assert (message.headers["From"], message.headers["Reply-To"]) == (f"Example GPU <{SENDER}>", "help@example.com")
    assert message.raw.isascii()
    await_empty(cluster)
    assert len(smtp.find(to)) == 1
    cluster.ok("email", "contact", tenant, "none")
    assert "no email can be sent" in cluster.run("true", "--tenant", tenant, "--notify").stderr


@pytest.mark.parametrize(
    ("language", "action", "subject", "cause"),
    [("en", "restart", "dev was restarted", "node n0 rebooted"), ("zh", "stop", "dev 已停止", "节点 n0 重启")],
)
def test_an_owner_learns_that_a_workspace_lost_its_processes(shop, smtp, language, action, subject, cause):
    cluster, tenant = shop.cluster, f"reboot-{language}"
    to = add_tenant(cluster, tenant, language)
    cluster.ok("workspace", "create", "dev", "1xh100", "--yes", "--tenant", tenant, "--on-node-loss", action)
    cluster.nodes[0].power_off()
    cluster.nodes[0].start("serve", "--simulate=8xh100", "--config", cluster.root / "shop.toml")
    message = smtp.wait(to)
    assert message.subject.endswith(subject) and cause in message.text
    cluster.ok("workspace", "stop", "dev", "--tenant", tenant)


@pytest.mark.parametrize(("language", "subject"), [("en", "Your account is ready"), ("zh", "您的账户已开通")])
def test_an_approval_arrives_in_the_language_of_the_sign_up(shop, smtp, language, subject):
    shop.storefront(sign_up="approval")
    with pytest.raises(SignInError):
        shop.sign_up(person := f"applicant-{language}@example.com", language=language)
    shop.operator.ok("POST", f"/v1/sign-ups/{person}/approve")
    assert shop.sign_in(person).tenant in smtp.wait(person, subject).text


def test_a_tenant_is_notified_of_each_step_from_a_low_balance_to_deleted_files(shop, smtp):
    cluster, pricing = shop.cluster, shop.operator.ok("GET", "/v1/pricing")
    pricing["tariff"]["version"] += 1
    policy = pricing["policy"] | {"keep_unpaid": 20_000}
    shop.operator.ok("PUT", "/v1/pricing", {"tariff": pricing["tariff"], "policy": policy})
    steps = {
        "en": ["Low balance", "Workloads stopped", "Top up to keep", "Last notice", "files were deleted"],
        "zh": ["可用金额", "任务已停止", "请充值以保留", "最后通知", "已因欠费被删除"],
    }
    for language in steps:
        to = add_tenant(cluster, tenant := f"funds-{language}", language)
        cluster.ok("credit", "add", tenant, 10, "--reference", f"paid-{language}")
        cluster.ok("credit", "limit", tenant, "prepaid")
        env = {"HOLDFAST_TOKEN": cluster.token("tenant", "--tenant", tenant)}
        cluster.ok(
            "workspace", "create", "dev", "1xh100", "--yes", "--", "sh", "-c", "date >a; exec sleep 600", env=env
        )
        assert re.search(r" \d+\.\d\d USD", smtp.wait(to, steps[language][0]).subject)
        cluster.ok("credit", "charge", tenant, 20, "--reference", f"spent-{language}")
    for language, subjects in steps.items():
        messages = [smtp.wait(f"funds-{language}@example.com", subject, 120) for subject in subjects]
        assert all("/#/top-up\n" in message.text for message in messages)
        assert all(" dev" in message.text for message in messages[1:])
    await_empty(cluster)


def test_a_member_is_notified_of_each_stop_and_is_not_asked_to_pay(shop, smtp):
    shop.storefront(sign_up="open")
    admin, cluster, name = shop.sign_up("payer@example.com"), shop.cluster, "member@example.com"
    cluster.ok("tenant", "set", admin.tenant, "--trusted")
    cluster.ok("credit", "add", admin.tenant, 100, "--reference", "team")
    admin.ok("PUT", f"/v1/members/{name}", {})
    member = shop.sign_in(name, tenant=admin.tenant)
    for subject, cause in [
        ("by a budget", ["member", "set", name, "--budget", 0, "--tenant", admin.tenant]),
        ("for lack of funds", ["credit", "charge", admin.tenant, 100, "--reference", "team-spent"]),
    ]:
        cluster.ok("member", "set", name, "--budget", 50, "--tenant", admin.tenant)
        lease = cluster.ok(*lease_args("exec sleep 600", "--detach"), env={"HOLDFAST_TOKEN": member.token}).strip()
        cluster.reaches(lease, "active")
        cluster.ok(*cause)
        text = smtp.wait(name, subject).text
        assert lease in text and "top-up\n" not in text
    assert "/#/top-up\n" in smtp.wait("payer@example.com", "for lack of funds").text
    await_empty(cluster)


def test_names_stay_text_in_headers(shop, smtp):
    name = '算力 "A", <b@example.com>; Bcc: c@example.com \\ =?utf-8?q?x?='
    for index, given in enumerate([name, name[3:]]):
        shop.storefront(name=given)
        shop.cluster.ok("email", "test", to := f"names{index}@example.com")
        message, shown = smtp.wait(to), given.replace("=?", "= ?")
        assert (message.recipients, message.headers["Bcc"]) == ([to], None)
        assert message.subject == f"[{shown}] Test message" and given in message.text
        (sender,) = message.headers["From"].addresses
        # Python keeps the space between two encoded words of a name.
        assert (sender.addr_spec, sender.display_name.replace(" ", "")) == (SENDER, shown.replace(" ", ""))
    shop.storefront(name="Example GPU")
    for address in ["", "nobody", "a@example.com, b@example.com", "a@example.com\r\nBcc: b@example.com"]:
        assert "one email address" in shop.cluster.cli("email", "contact", "default", address).stderr
    assert shop.operator.http("PUT", "/v1/tenants/default/contact", {"language": "zh"})[0] == 400
    assert shop.operator.http("GET", "/v1/tenants/absent/contact")[1]["code"] == "tenant-unknown"


def test_a_wrong_password_or_sender_only_delays(shop, smtp):
    to = add_tenant(cluster := shop.cluster, "patient")
    smtp.file("password").write_text("wrong")
    assert "535" in cluster.cli("email", "test", to).stderr
    lease = finish(cluster, "patient")
    assert await_problem(cluster, "cannot log in")["queued"] == 1
    assert "holdfast_email_queued 1\n" in cluster.http("GET", "/metrics", token=shop.operator.token)[1]
    smtp.sender_reply = "550 5.1.1 Unknown sender"
    smtp.file("password").write_text("open sesame\r\n")
    await_problem(cluster, "Unknown sender")
    smtp.sender_reply = None
    smtp.wait(to, lease)
    await_empty(cluster)


def test_only_an_unknown_recipient_loses_a_message_and_none_blocks_another(shop, smtp):
    cluster = shop.cluster
    replies = {
        "gone": "550 5.1.1 No such user",
        "unknown": "550 User not found",
        "grey": "450 4.2.0 Later",
        "relay": "554 5.7.1 Relay denied",
        "well": "",
    }
    for tenant, reply in replies.items():
        smtp.recipient_replies[add_tenant(cluster, tenant)] = reply
        finish(cluster, tenant)
    smtp.wait("well@example.com")
    wait(lambda: cluster.json("email", "show")["queued"] == 2, "two deferred messages")
    smtp.recipient_replies.clear()
    await_empty(cluster)
    assert [len(smtp.find(f"{tenant}@example.com")) for tenant in replies] == [0, 0, 1, 1, 1]


def test_tls_is_verified_and_never_skipped(tmp_path):
    with SmtpServer(tmp_path, "implicit", "secret") as secure, SmtpServer() as plain, Cluster() as cluster:
        node, config = cluster.add("--simulate", "1xh100"), tmp_path / "holdfast.toml"
        assert "no [email] section" in cluster.cli("email", "test", "a@example.com").stderr
        assert "no email can be sent" in cluster.cli(*lease_args("true", "--notify")).stderr
        for section, outcome in [
            (re.sub("ca_file.*", "", secure.section()), "UnknownIssuer"),
            (plain.section().replace('"none"', '"starttls"'), "STARTTLS is not supported"),
            (secure.section(), "accepted a message"),
        ]:
            config.write_text(section)
            node.stop()
            node.start("serve", "--config", config)
            result = cluster.cli("email", "test", "a@example.com")
            assert outcome in result.stdout + result.stderr
        assert (len(secure.messages), plain.messages) == (1, [])


def test_a_closed_month_announces_its_invoices():
    now = datetime.now(UTC)
    then = now.replace(day=1) - timedelta(days=3)
    faked = {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME": f"-{int((now - then).total_seconds())}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    with SmtpServer() as smtp, Cluster(env=faked) as cluster:
        node = cluster.add("--simulate", "1xh100")
        settings = ["storefront", "set", "--email", "--url", "https://gpu.example.com"]
        wait(lambda: cluster.cli(*settings).returncode == 0, "the cluster version with email", 30)
        await_problem(cluster, "no [email] section")
        for language in ("en", "zh"):
            add_tenant(cluster, language, language)
            cluster.ok("credit", "charge", language, 5, "--reference", language)
        node.stop()
        for name in faked:
            del cluster.env[name]
        (config := cluster.root / "holdfast.toml").write_text(smtp.section())
        node.start("serve", "--config", config)
        wait(lambda: cluster.cli("cluster", "set-time", "--yes").returncode == 0, "the date to be confirmed")
        for tenant, subject in [("en", "Your invoice"), ("zh", "账单")]:
            link = f"https://gpu.example.com/#/invoices/{then:%Y-%m}?tenant={tenant}&currency=USD\n"
            assert link in smtp.wait(f"{tenant}@example.com", subject).text


def test_the_next_leader_sends_the_same_messages():
    with SmtpServer() as smtp, open_shop(smtp.section(), nodes=3) as shop:
        shop.storefront(email=True)
        to = add_tenant(cluster := shop.cluster, "blue")
        smtp.data_reply = "451 4.3.0 Disk full"
        leases = [finish(cluster, "blue") for _ in range(3)]
        first = {smtp.wait(to, f"{lease} ").raw for lease in leases}
        await_problem(cluster, "Disk full")
        for node in cluster.nodes:
            assert "Disk full" in shop.operator.http("GET", "/v1/mail", node=node)[1]["problem"]

        def leads(node):
            return "raft_is_leader 1\n" in cluster.http("GET", "/metrics", token=shop.operator.token, node=node)[1]

        wait(lambda: next(filter(leads, cluster.nodes), None), "a leader").stop(signal.SIGKILL)
        smtp.messages.clear()
        smtp.data_reply = None
        await_empty(cluster)
        assert {message.raw for message in smtp.messages} == first
        assert len({message.headers["Message-ID"] for message in smtp.messages}) == 3
