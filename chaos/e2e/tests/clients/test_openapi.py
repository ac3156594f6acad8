"""Checks a node against its own OpenAPI document with schemathesis.

The node is cordoned, so no generated lease runs, and nothing is sent that would make it contact an address.
"""

import json
import os
import re
from collections import Counter
from http.cookiejar import DefaultCookiePolicy

import hypothesis
import pytest
import requests
import schemathesis
from requests.adapters import HTTPAdapter, Retry
from schemathesis import GenerationMode
from schemathesis.core.failures import FailureGroup
from schemathesis.specs.openapi.checks import ignored_auth, negative_data_rejection, positive_data_acceptance

from cluster import Cluster

SEED = int(os.environ.get("SEED", "1"))
EXAMPLES = int(os.environ.get("EXAMPLES", "5"))

EXCLUDED = [
    # These contact an address, or store one.
    "POST /v1/join",
    "GET /v1/sign-in/oidc",
    "GET /v1/sign-in/oidc/callback",
    "POST /v1/sign-in/device",
    "POST /v1/sign-in/device/token",
    "POST /v1/webhooks",
    "POST /v1/webhooks/{webhook}/test",
    "POST /v1/webhooks/{webhook}/retry",
    "PUT /v1/images/{name}",
    "GET /v1/leases/{lease}/connect",
    "GET /v1/volumes/{name}/import",
    "PUT /v1/volumes/{name}/mirror",
    "POST /v1/volumes/{name}/mirror/check",
    "GET /v1/workspaces/{name}/import",
    "PUT /v1/workspaces/{name}/mirror",
    "POST /v1/workspaces/{name}/mirror/check",
    # This would let leases run.
    "POST /v1/nodes/{node}/uncordon",
    # Its body is a binary format that a schema cannot describe.
    "PUT /v1/uploads/chunks",
]
REMOTE = ["image", "inputs", "outputs", "checkpoint_mirror"]

# Rules that the document does not express: most relate two fields, or a field and the cluster's state.
RELATIONAL = re.compile(
    "`cursor`|`after` or `from`|has its own filter|does not exist yet|invalid since|one merged stream"
    "|^(the start deadline|the maximum GPU count"
    "|volume target|label .*|position|begin.*|the reservation's start|version|prices) is "
    "|absent with an upload|one that the request accepts|GPU count of a fractional lease|number of named devices"
    "|^(expires|devices) is |^duration is 9\\d{3}h|tenant is absent|number of limits is 0|`path` must be relative"
    "|^life is .* at most 24h|absent for a metrics token|longer than 63 bytes|expected one model"
    "|either `lease` or `month`|^(amount|currency|bytes of the (reference|address)|number of the tenant's .*) is "
    "|^(effective date|scheduled tariff|months of a commitment|price ceiling) is |either `duration_ms` or `months`"
    "|^(the minimum instance count|model|revision|service|cap|stdin|PORT|tenant|number of services) is "
    "|for an instance|^secret is |^there is no secret "
    "|time_zone`|^(maintenance|the maintenance command of .*|the idle warning) is |^path is .*without `..`"
    "|^(time zone|first invoice number|SLA (tier|credit) in parts per million) is "
    "|^no template is named|^(template|number of ports|bytes of the (title|command|setup)) is "
    "|other than a lease ID$|^(volume|workspace) .* is (mounted|written|used) |is mounted twice$"
    "|for a lease without GPUs$|^the (size|number of leases) without GPUs is |^priority for tenant "
    # The grammars of addresses and URLs.
    "|expected one email address|^(url|terms_url|support|domain) is "
    "|^SSH key is |^invalid field `public_key`|must be a volume's name or an absolute path$"
    "|^invalid query parameter `indexes`"
    "|^stall timeout .* for a session or a service$|on-demand for an unbilled lease$|^an unbilled lease has no price"
)


@pytest.fixture(scope="module")
def node():
    with Cluster() as cluster:
        node = cluster.add("--simulate", "8xh100")
        cluster.ok("cordon", node.name)
        yield node
        assert cluster.view()[node.name]["cordoned"] is not None
        assert not cluster.ok("--json", "events", "--after", "0", "--type", "placement-committed").strip()


@pytest.fixture(scope="module")
def session(node):
    with requests.Session() as session:
        session.trust_env = False
        # The cookie of `POST /v1/session` would authenticate the requests that are meant to have no token.
        session.cookies.set_policy(DefaultCookiePolicy(allowed_domains=[]))
        session.verify = str(node.data / "identity" / "ca.crt")
        # The node closes a connection after rejecting a request whose body it has not read.
        retry = Retry(total=3, allowed_methods=None, raise_on_status=False)
        session.mount("https://", HTTPAdapter(max_retries=retry))
        yield session


@pytest.fixture(scope="module")
def token(node):
    return node.cluster.token("operator")


@pytest.fixture(scope="module")
def api(node, session):
    document = session.get(f"https://{node.address}/openapi.json").json()
    for member in REMOTE:
        del document["components"]["schemas"]["Job"]["properties"][member]
    # `POST /v1/leases` covers the optional members of an instance, which take a minute to generate.
    schemas = document["components"]["schemas"]
    spec = schemas["LeaseOrder"]
    # Without an image, a lease needs a command of its own.
    for member in ("entrypoint", "image_args", "workspace_outputs"):
        del spec["properties"][member]
    spec["properties"]["command"]["minItems"] = 1
    instance = {**spec, "properties": {member: spec["properties"][member] for member in spec["required"]}}
    schemas["ServiceOrder"]["properties"]["instance"] = instance
    schemas["ServiceUpdate"]["properties"]["instance"] = {"oneOf": [{"type": "null"}, instance]}
    for workspace in (schemas["WorkspaceOrder"], schemas["WorkspaceStart"]):
        own = workspace["properties"]
        workspace["properties"] = {one: own[one] for one in own if one in ("name", "devices", "environment")}
    # Without `limit`, and with `follow`, a response is a stream that never ends.
    for parameter in document["paths"]["/v1/events"]["get"]["parameters"]:
        parameter["required"] = parameter["name"] == "limit"
    logs = document["paths"]["/v1/leases/{lease}/logs"]["get"]
    logs["parameters"] = [parameter for parameter in logs["parameters"] if parameter["name"] != "follow"]
    # Generated IDs name nothing, and generated request IDs are too old, so either would hide the rest of an operation.
    gpu = node.cluster.json("gpus")["gpus"][0]["id"]
    known = {"lease": node.cluster.lease("true"), "node": node.name, "gpu": gpu, "tenant": "default"}
    for operation in (operation for path in document["paths"].values() for operation in path.values()):
        operation["parameters"] = [one for one in operation["parameters"] if one["name"] != "Holdfast-Request-Id"]
        for parameter in operation["parameters"]:
            if parameter["in"] == "path" and parameter["name"] in known:
                parameter["example"] = known[parameter["name"]]
    schema = schemathesis.openapi.from_dict(document)
    schema.config.update(base_url=f"https://{node.address}")
    schema.config.seed = SEED
    return schema


def is_safe(case):
    """Invalid requests are generated too, so editing the document is not enough."""
    spec = case.body.get("instance", case.body) if isinstance(case.body, dict) else None
    job = spec.get("job") if isinstance(spec, dict) else None
    if isinstance(spec, list) and spec:
        return False
    # serde reads a nested array as the fields in order.
    if (isinstance(job, list) and job) or (isinstance(job, dict) and not job.keys().isdisjoint(REMOTE)):
        return False
    # An unsupported method of one operation may be another operation.
    if f"{case.method.upper()} {case.path}" in EXCLUDED:
        return False
    return case.path != "/v1/events" or case.query.get("limit") not in (None, [], {})


def cases(api, operation):
    """The boundary values of each parameter and member, then random requests."""
    modes = list(GenerationMode)
    found = list(api.iter_coverage_cases(operation, generation_modes=modes, generation_config=api.config.generation))

    @hypothesis.seed(SEED)
    @hypothesis.settings(
        max_examples=EXAMPLES, deadline=None, database=None, suppress_health_check=list(hypothesis.HealthCheck)
    )
    @hypothesis.given(operation.as_strategy())
    def collect_examples(case):
        found.append(case)

    collect_examples()
    return filter(is_safe, found)


def check(case, response):
    # The first allows no 422, the status of a valid request that this cluster cannot serve. The second repeats each
    # request on new connections; the API's own tests check every route with every kind of token.
    excluded = [positive_data_acceptance, ignored_auth]
    # OpenAPI's integer formats are signed, and the node's integers are not.
    is_unsigned = any(str(2**bits) in f"{case.query}{case.body}" for bits in (31, 63))
    # A quote checks only the members that affect the price.
    if is_unsigned or case.path == "/v1/quotes":
        excluded.append(negative_data_rejection)
    case.validate_response(response, excluded_checks=excluded)
    if response.status_code < 400:
        return
    assert response.headers["content-type"] == ["application/problem+json"]
    problem = json.loads(response.content)
    is_invalid = response.status_code == 400 or problem["code"] == "out-of-range"
    if is_invalid and case.meta.generation.mode is GenerationMode.POSITIVE:
        assert RELATIONAL.search(problem["detail"]), "a valid request was rejected"


def test_the_node_conforms_to_its_openapi_document(api, session, token, subtests):
    statuses = Counter()
    operations = [result.ok() for result in api.get_all_operations()]
    for operation in sorted(operations, key=lambda operation: operation.label.startswith("DELETE")):
        if operation.label in EXCLUDED:
            continue
        with subtests.test(operation.label):
            failures = {}
            for case in cases(api, operation):
                response = case.call(
                    session=session, verify=session.verify, headers={"Authorization": f"Bearer {token}"}
                )
                statuses[response.status_code] += 1
                try:
                    check(case, response)
                except (AssertionError, FailureGroup) as error:
                    causes = [str(cause).split("\nassert")[0][:300] for cause in getattr(error, "exceptions", [error])]
                    failures[causes[0][:60], re.sub(r"\d+", "", response.text[:120])] = (
                        f"{causes}\n  {case.method} {response.request.path_url[:200]} {str(case.body)[:300]}"
                        f"\n  {response.status_code} {response.text[:300]}"
                    )
            if failures:
                pytest.fail("\n".join(failures.values()), pytrace=False)
    print("responses by status:", dict(sorted(statuses.items())))
    assert statuses[200] > 500 and statuses[201] > 25
