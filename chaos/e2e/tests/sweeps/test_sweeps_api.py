"""Arrays and dependencies over HTTP: validation, authorization, billing, and leases that have been archived."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, new_request_id, wait
from tenancy import Tenant

ODD_FAIL = "echo task $HOLDFAST_ARRAY_INDEX | tee out; sleep 0.2; exit $((HOLDFAST_ARRAY_INDEX % 2))"
MATRIX = [{"name": "KEY", "values": ["hush-a", "hush-b"]}]


def lease_request(script="true", **options):
    return {"devices": 1, "duration_ms": 600_000, "command": ["sh", "-c", script], **options}


class Client:
    def __init__(self, cluster, token):
        self.cluster, self.token = cluster, token

    def text(self, path, body=None, method=None, status=(200, 201), **options):
        method = method or ("GET" if body is None else "POST")
        found, text = self.cluster.http(method, f"/v1/{path}", body, token=self.token, **options)
        assert found in status, (path, text)
        return text

    def __call__(self, *args, **options):
        return json.loads(self.text(*args, **options))

    def error(self, status, *args, **options):
        return self(*args, status=[status], **options)["detail"]

    def submit(self, script="true", **options):
        return self("leases", lease_request(script, **options))["lease"]

    def reaches(self, lease, status="ended"):
        return wait(lambda: (view := self(f"leases/{lease}"))["status"] == status and view, status, 180)

    def release(self, lease):
        self(f"leases/{lease}", method="DELETE")
        return self.reaches(lease)

    def ids(self, query=""):
        return [lease["id"] for lease in self(f"leases?{query}")["leases"]]

    def tasks(self, array, query=""):
        return self(f"leases/{array}/tasks?{query}")["tasks"]


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        for _ in range(2):
            cluster.add("--simulate", "2xh100")
        yield cluster


def new_client(cluster):
    tenant = Tenant(cluster, f"t{uuid.uuid4().hex[:8]}", "--devices", "2", "--trusted")
    client = Client(cluster, tenant.token)
    client.tenant = tenant
    return client


@pytest.fixture
def api(cluster):
    yield new_client(cluster)
    cluster.reset()


def evict_ended_leases(cluster):
    """Pushes ended leases out of the cluster state, by ending 1,000 leases and 1,000 tasks that never run."""
    other = new_client(cluster)
    cluster.ok("tenant", "set", other.tenant.name, "--devices", "100")
    spot = lease_request(array="1-32", plan="spot", spot_ceiling_micros=1)
    for _ in range(32):
        array = other("leases", spot)["lease"]
        wait(lambda array=array: other.tasks(array)[-1]["lease"], "all tasks to be queued")
        other.release(array)
    first = other.submit("sleep 600")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: other.submit(after=[first]), range(1000)))
    other(f"leases/{first}", method="DELETE")
    wait(lambda: not other.ids("limit=1"), "the dependents to end")


def test_invalid_requests(api):
    for route in ("leases", "quotes", "previews"):
        for indexes, text in [("5-1", "empty"), ("", "empty"), ("0-100000", "at most 100000"), ("x", "such as")]:
            assert text in api.error(422, route, lease_request(array=indexes, job={"image": {"name": "no such"}}))
        assert "at least one value" in api.error(422, route, lease_request(matrix=[{"name": "A", "values": []}]))
        assert "256" in api.error(422, route, lease_request(after=["lease-1"] * 257))
        api.error(404, route, lease_request(after=["lease-999999"]))
    assert "workspace" in api.error(400, "workspaces", {"name": "dev", "devices": 1, "array": "0-1"})
    assert "array" in api.error(400, "services", {"name": "web", "instance": lease_request(array="0-1")})


def test_the_largest_array_is_one_row_and_fills_the_quota(api):
    array = api.submit("sleep 600", array="0-99999")
    wait(lambda: api(f"leases/{array}")["devices"] == 2, "two tasks")
    running = [task["lease"] for task in api.tasks(array, "status=running")]
    assert api.ids() == api.ids("status=active") == [array]
    assert api.ids("tasks=true") == running[::-1]
    assert (api("queue")["waiting"], api("cluster")["leases"]) == (0, 2)
    assert "quota" in api(f"leases/{array}/preview")["reason"]
    for route in ("logs", "files", "connect"):
        assert running[0] in api.error(409, f"leases/{array}/{route}")
    assert api(f"leases/{array}/tasks?from=5&limit=99999")["next"] == 10005
    api(f"leases/{array}/tasks/99999", method="DELETE")
    assert [(task["index"], task["lease"]) for task in api.tasks(array, "status=cancelled,failed")] == [(99999, None)]
    api.error(404, f"leases/{array}/tasks/100000")
    api.error(400, f"leases/{array}/tasks?status=odd")
    assert "still running" in api.error(409, f"leases/{array}/rerun", {})

    one, many = api("quotes", lease_request()), api("quotes", lease_request(array="1-7"))
    assert many["most_micros"] == 7 * one["most_micros"]
    assert 2 * many["offers"][0]["micros_per_hour"] == api(f"leases/{array}")["micros_per_hour"]
    assert api("quotes", lease_request(array="1-700", cap_micros=5_000_000))["most_micros"] == 5_000_000
    assert "quota" in api("previews", lease_request(wait_for_quota=True))["reason"]
    assert array in api("previews", lease_request(after=[array]))["reason"]
    assert api.release(array)["array"]["cancelled"] == 100_000


def test_a_full_reservation_still_covers_an_array_that_waits_for_it(api):
    reservation = api("reservations", {"devices": 1, "duration_ms": 3_600_000})["reservation"]
    holder = api.submit("sleep 600", reservation=reservation)
    api.reaches(holder, "active")
    assert api("quotes", lease_request(plan="reserved"))["overage"]
    quote = api("quotes", lease_request(plan="reserved", array="0-1"))
    assert (quote["reservation"], quote["most_micros"]) == (reservation, 0)
    array = api.submit(plan="reserved", array="0-1")
    api.release(holder)
    assert api.reaches(array)["charged_micros"] == 0
    api(f"reservations/{reservation}", method="DELETE")


def test_matrix_values_are_redacted(api, cluster):
    api.reaches(array := api.submit(matrix=MATRIX))
    reader = Client(cluster, cluster.token("read-only", "--tenant", api.tenant.name))
    events = f"events?after=0&limit=1000&version=23&lease={array}"
    for path in (f"leases/{array}", f"leases/{array}/tasks", "leases?ended=true", "state", events):
        assert "hush-a" in api.text(path)
        assert "hush" not in reader.text(path) and "[redacted]" in reader.text(path), path
    assert "hush" not in Client(cluster, cluster.token("operator")).text("audit")


def test_sub_cent_tasks_add_up(api):
    view = api.reaches(array := api.submit("sleep 0.7", array="1-40"))
    costs = [api(f"leases/{task['lease']}/bill")["total_micros"] for task in api.tasks(array)]
    assert max(costs) < 10_000 < sum(costs)
    (usage,) = api("usage?by=tenant")["rows"]
    assert sum(costs) == view["so_far_micros"] == api(f"leases/{array}/bill")["total_micros"] == usage["amount_micros"]
    cents = (sum(costs) + 5_000) // 10_000 * 10_000
    assert cents == usage["rounded_micros"] == api("invoices/current")["gross_micros"]
    assert abs(api.tenant.balance() + cents) <= 5_000


def test_a_rerun_keeps_its_project_and_needs_its_upload(api, cluster):
    (api.tenant.project / "file").write_text("code")
    job = {"upload": api.reaches(api.tenant.start("true"))["job"]["upload"]}
    own, other = (
        Client(cluster, cluster.token("tenant", "--tenant", api.tenant.name, "--project", name)) for name in "ab"
    )
    deadline = api("cluster")["time_ms"] + 600_000
    api.reaches(array := own.submit("test -f file && exit 7", array="0", job=job, start_by_ms=deadline))
    other.error(403, f"leases/{array}/rerun", {})
    api.error(422, f"leases/{array}/rerun", {"running_max": 0})
    rerun = api(f"leases/{array}/rerun", {})["lease"]
    assert api.reaches(rerun)["project"] == "a"
    assert api.tasks(array)[0]["exit_code"] == 7
    assert [str(deadline) in api.text(f"leases/{run}/events") for run in (array, rerun)] == [True, False]

    api.reaches(array := api.submit("test -f file && exit 7", array="0", job=job, keep_checkpoints_ms=0))
    wait(lambda: all(row["lease"] != array for row in api("storage")["leases"]), "the upload to expire")
    assert "expired" in api.error(410, f"leases/{array}/rerun", {})
    api.reaches(api(f"leases/{array}/rerun", job)["lease"])
    assert api.tasks(array)[0]["exit_code"] == 7


def test_a_rerun_resumes_unless_it_is_fresh(api):
    script = "cd $HOLDFAST_CHECKPOINT_DIR; echo $A$B $(ls); echo x > saved; sleep 600"
    array = api.submit(script, array="0", checkpoints=True, environment={"A": "a", "B": "b"})

    def output():
        task = wait(lambda: api.tasks(array)[0]["lease"], "the task")
        api.reaches(task, "active")
        text = wait(lambda: api.text(f"leases/{task}/logs"), "its output")
        wait(lambda: api(f"leases/{task}")["failover"]["checkpoint"], "a checkpoint")
        api.release(array)
        return text

    assert output() == "ab\n"
    api.error(422, f"leases/{array}/rerun", {"environment": {"A=": ""}})
    for changes, expected in [({"fresh": True, "environment": {"B": "c"}}, "ac\n"), ({}, "ac saved\n")]:
        api(f"leases/{array}/rerun", changes)
        assert output() == expected


def test_archived_leases(api, cluster):
    ann, bob = (
        Client(cluster, json.loads(api.tenant.ok("--json", "member", "invite", user))["token"])
        for user in ("ann", "bob")
    )
    job = {"outputs": [{"path": "out"}], "split_output": True}
    array = ann.submit(ODD_FAIL, array="0-3", label="lr", job=job)
    good, bad = ann.submit(after_any=[array]), ann.submit(after=[array])
    ann.reaches(good)
    before, tasks = ann(f"leases/{array}"), ann.tasks(array)
    evict_ended_leases(cluster)
    assert not ann("state")["leases"]

    after = ann(f"leases/{array}")
    assert all(after[key] == before[key] for key in ("array", "so_far_micros", "exit_code", "requested_ms", "job"))
    assert sorted(ann.ids("ended=true")) == sorted([array, good, bad])
    assert len(ann.ids("ended=true&tasks=true")) == 6
    assert ann.tasks(array) == tasks
    task = tasks[2]["lease"]
    for node in cluster.nodes:
        for query in ("", "follow=true", "tail=1&stream=stdout"):
            assert ann.text(f"leases/{task}/logs?{query}", node=node) == "task 2\n"
    assert "task 2" in ann.text(f"leases/{task}/files?path=out")
    assert ann(f"leases/{task}/bill")["total_micros"] == tasks[2]["cost_micros"]
    assert "2 of 4 tasks succeeded" in ann.text(f"leases/{array}/events")
    assert "no saved outputs" in ann.error(404, f"leases/{good}/files")
    assert "no saved outputs" not in bob.error(404, f"leases/{good}/files")
    assert "dependency lr" in ann(f"leases/{bad}")["ended_because"]
    assert "deadline" not in ann.text(f"leases/{bad}/events")
    assert [(row["lease"], row["label"]) for row in ann("storage")["leases"]] == [(array, "lr")]

    assert "never started" in ann.error(409, "leases", lease_request(after=[bad]))
    assert ann.reaches(ann.submit(after=[good, task], after_any=[bad]))["exit_code"] == 0
    for stranger in (bob, new_client(cluster)):
        for lease in (array, task, good, bad):
            stranger.error(404, "leases", lease_request(after=[lease]))
            stranger.error(404, f"leases/{lease}/rerun", {})
            for route in ("", "/tasks", "/tasks/0", "/logs", "/files", "/bill", "/events", "/preview"):
                stranger.error(404, f"leases/{lease}{route}")
        assert not stranger.ids("ended=true")

    changes, request = {"duration_ms": 120_000, "running_max": 1}, new_request_id()
    price = ann("quotes", lease_request(duration_ms=120_000))["most_micros"]
    assert ann(f"leases/{array}/rerun/quote", changes)["most_micros"] == 2 * price
    (rerun,) = {ann(f"leases/{array}/rerun", changes, request_id=request)["lease"] for _ in range(2)}
    view = ann.reaches(array)
    assert (view["id"], view["array"]["indexes"]) == (rerun, "0-3%1")
    assert ann(f"leases/{rerun}/tasks/1")["earlier"] == [tasks[1]["lease"]]
    assert ann.ids("ended=true&search=lr") == [rerun]

    ann(f"leases/{array}/storage", method="DELETE")
    wait(lambda: "array-unknown" in ann.text(f"leases/{array}/tasks", status=(200, 404)), "the record to go")
    assert ann.ids("ended=true&search=lr") == [rerun, array]
    for lease, last in ((array, before), (rerun, view)):
        assert ann(f"leases/{lease}")["array"] == last["array"]
        assert ann(f"leases/{lease}/bill")["total_micros"] == last["so_far_micros"] > 0
