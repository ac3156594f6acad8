"""The comparisons behind the `api` suite, on small inputs. Needs rustc, but no Holdfast binary."""

import copy
import os
import shutil
import subprocess

import pytest

import compat_cli
import compat_config
import compat_http
import compat_runtime
import compat_rust


def check(breaks, expected):
    """Expects no break for None, and otherwise one that contains the text."""
    breaks = list(breaks)
    assert any(expected in line for line in breaks) if expected else not breaks, breaks


def edited(text, old, new):
    assert old in text
    return text.replace(old, new)


# Each `// crate` line starts a crate that may use those above it.
WORKSPACE = """
// crate serde_core
pub trait Serialize {}
// crate holdfast_job
//! The public items serve sibling crates and may change.
pub fn unpack() {}
// crate holdfast_client
pub mod wire {
    pub struct Order { pub devices: u32, pub job: Option<Job> }
    pub struct Job { pub image: String }
    #[non_exhaustive] pub struct Options { pub dry: bool }
    pub struct View { pub status: String }
    pub enum Token { Join { life: u64 } }
    impl serde_core::Serialize for Order {}
    impl serde_core::Serialize for Job {}
    impl serde_core::Serialize for View {}
    impl serde_core::Serialize for Token {}
}
// crate holdfast_api
pub struct Limits { pub streams: usize }
impl Limits { pub fn halve(&self) -> Self { loop {} } }
impl From<u8> for Limits { fn from(_: u8) -> Self { loop {} } }
pub enum Needs { Nothing }
pub trait Logs { fn read(&self, after: u64); }
pub const PORT: u16 = 7400;
pub struct Page; pub trait Book { fn turn(&self, page: Page); } pub fn bind(_: impl Into<Page>) {}
impl From<Needs> for Limits { fn from(_: Needs) -> Self { loop {} } }
struct Inner; impl From<Limits> for Inner { fn from(_: Limits) -> Self { loop {} } }
pub mod lease { pub async fn create(order: holdfast_client::wire::Order) {} }
#[doc(hidden)] pub fn peer() {}
// crate holdfast_node
mod compat;
#[doc(hidden)] pub use compat::*;
// compat
#[doc(hidden)] pub mod api { pub use holdfast_api::{lease as rent, *}; }
"""


def document(source, directory, base=None):
    """Writes the rustdoc JSON of each crate. Those before the first difference from `base` are copied."""
    if base:
        shutil.copytree(base.files["holdfast_api"].parent, directory, dirs_exist_ok=True)
    source, compat = source.split("// compat\n")
    (directory / "node/src").mkdir(parents=True, exist_ok=True)
    (directory / "node/src/compat.rs").write_text(compat)
    flags = ["--edition=2024", "--crate-type=lib", "--cap-lints=allow", "-L."]
    json = ["-Zunstable-options", "--output-format=json", "--document-private-items", "--document-hidden-items", "-o."]
    for crate in source.split("// crate ")[1:]:
        name, text = crate.split("\n", 1)
        file = directory / f"node/src/{name}.rs"
        if not base or name == "holdfast_node" or file.read_text() != text:
            base = None
            file.write_text(text)
            for command in (["rustc", "--emit=metadata"], ["rustdoc", *json]):
                environment = {**os.environ, "RUSTC_BOOTSTRAP": "1"}
                subprocess.run([*command, *flags, file], cwd=directory, env=environment, check=True)
        flags += ["--extern", name]
    return compat_rust.Tree(directory)


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return document(WORKSPACE, tmp_path_factory.mktemp("released"))


VIEW = "pub struct View { pub status: String }"
PAGE = next(line for line in WORKSPACE.splitlines() if "Page" in line)
RENAMED_PAGE = PAGE.replace("Page", "Leaf") + " #[doc(hidden)] pub use Leaf as Page;"


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("create(order:", "create(renamed:", None),
        ("pub status: String", "pub status: String, pub epoch: u32", None),
        ("pub dry: bool", "pub dry: bool, pub wet: bool", None),
        ("life: u64 }", "life: u64 }, Access", None),
        ("pub fn peer() {}", "pub fn peer(_: u8) {}", None),
        ("pub fn unpack() {}", "", None),
        (PAGE, RENAMED_PAGE, None),
        ("Inner", "Internal", None),
        ("Into<Page>", "Into<Limits>", "bind(): changed"),
        ("impl From<Needs>", "// impl From<Needs>", "Limits: impl core::From<holdfast_api::Needs>"),
        (VIEW, "mod moved { pub struct Shown { pub status: String } } pub use moved::Shown as View;", None),
        ("pub devices: u32", "pub devices: u32, pub nodes: u32", "Order: frozen request type gained nodes"),
        ("pub image: String", "pub image: String, pub mpi: bool", "Job: frozen request type gained mpi"),
        ("life: u64", "life: u64, uses: u32", "Token::Join: frozen request type gained uses"),
        ("pub streams: usize", "pub streams: usize, secret: u8", "Limits: gained secret"),
        ("{ Nothing }", "{ Nothing, Fleet }", "Needs: gained Fleet"),
        ("pub devices: u32", "pub devices: u64", "Order::devices: changed from `u32` to `u64`"),
        ("Option<Job>", "Option<View>", "Order::job: changed"),
        ("pub status: String", "status: String", "View::status: removed"),
        ("order: holdfast_client::wire::Order", "order: holdfast_client::wire::Job", "lease::create(): changed"),
        ("pub async fn", "pub fn", "lease::create(): changed"),
        ("halve(&self)", "halve(&mut self)", "Limits::halve(): changed"),
        ("after: u64", "after: u32", "Logs::read(): changed"),
        ("PORT: u16", "PORT: u32", "PORT: changed"),
        ("From<u8> for Limits { fn from(_: u8)", "From<i8> for Limits { fn from(_: i8)", "From<u8>"),
        ("pub const PORT", "#[doc(hidden)] pub const PORT", "PORT: removed or hidden"),
        ("pub fn halve", "#[doc(hidden)] pub fn halve", "Limits::halve(): removed or hidden"),
        ("pub fn halve", '#[doc = "Released name of `half`."] #[doc(hidden)] pub fn halve', None),
        ("lease as rent, ", "", "holdfast_node::api::rent: removed"),
        ("rent, *};", "rent, *}; pub mod lease {}", "holdfast_node::api::lease::create(): removed"),
        ("rent, *};", "rent, *}; pub mod lease { pub fn create() {} }", "holdfast_node::api::lease::create(): changed"),
    ],
)
def test_rust(released, tmp_path, old, new, expected):
    current = document(edited(WORKSPACE, old, new), tmp_path, released)
    check(compat_rust.breaks(released, current, {"Order", "Options", "Token"}), expected)


@pytest.mark.skipif(not shutil.which("cargo-semver-checks"), reason="the api suite installs cargo-semver-checks")
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("pub streams: usize", "pub streams: usize, pub pieces: usize", None),
        (PAGE, RENAMED_PAGE, None),
        ("page: Page);", "page: Inner);", "trait_newly_sealed"),
        ("after: u64);", "after: u64); fn end(&self);", "trait_method_added"),
        ("pub enum Needs", "#[non_exhaustive] pub enum Needs", "enum_marked_non_exhaustive"),
    ],
)
def test_the_lints_that_are_not_replaced(released, tmp_path, old, new, expected):
    current = document(edited(WORKSPACE, old, new), tmp_path, released)
    check(compat_rust.lint(released.files["holdfast_api"], current.files["holdfast_api"]), expected)


def test_an_item_may_move_to_another_crate(released, tmp_path):
    item = "pub enum Needs { Nothing }"
    source = edited(WORKSPACE, item, "#[doc(hidden)] pub use holdfast_client::Needs;")
    current = document(edited(source, "pub mod wire", f"{item} pub mod wire"), tmp_path, released)
    check(compat_rust.breaks(released, current, ()), None)


def body(name):
    return {"content": {"application/json": {"schema": {"$ref": f"#/components/schemas/{name}"}}}}


def record(required, **properties):
    return {"type": "object", "required": required.split(), "properties": properties}


def event(name, **properties):
    return record("type", type={"type": "string", "enum": [name]}, **properties)


OPENAPI = {
    "paths": {
        "/leases": {
            "post": {
                "parameters": [{"name": "dry", "in": "query", "schema": {"type": "boolean"}}],
                "requestBody": body("Order"),
                "responses": {"201": body("View") | {"headers": {"Location": {}}}},
            }
        }
    },
    "components": {
        "schemas": {
            "Plan": {"type": "string", "enum": ["spot", "reserved"]},
            "Order": record(
                "devices",
                devices={"type": "integer", "maximum": 8},
                plan={"oneOf": [{"type": "null"}, {"$ref": "#/components/schemas/Plan"}]},
            ),
            "View": record(
                "id",
                id={"type": "string"},
                code={"type": ["integer", "null"], "format": "int32"},
                events={"type": "array", "items": {"$ref": "#/components/schemas/Event"}},
            ),
            "Event": {
                "oneOf": [
                    event("ended", code={"type": "integer"}),
                    event("nested", view=body("View")["content"]["application/json"]["schema"]),
                ]
            },
        }
    },
}


@pytest.mark.parametrize(
    ("place", "value", "expected"),
    [
        ("Order properties nodes", {"type": "integer"}, None),
        ("Order properties devices maximum", 16, None),
        ("Order required", [], None),
        ("View properties epoch", {"type": "integer"}, None),
        ("View properties code type", "integer", None),
        ("Plan enum", ["on-demand", "spot", "reserved"], None),
        ("Event oneOf", [event("new"), *reversed(OPENAPI["components"]["schemas"]["Event"]["oneOf"])], None),
        ("/leases post", None, "POST /leases: removed"),
        ("/leases post parameters", [], "query parameter dry: removed"),
        ("/leases post parameters 0 required", True, "query parameter dry: now required"),
        ("/leases post parameters 0 schema type", "string", "dry: can no longer be boolean"),
        ("/leases post responses 201", None, "response 201: removed"),
        ("/leases post security", [{"bearer": []}], "now requires a token"),
        ("Order properties plan", None, "body.plan: removed"),
        ("Order properties plan oneOf 0", None, "body.plan: can no longer be null"),
        ("Order properties devices type", "string", "body.devices: can no longer be integer"),
        ("Order properties devices maximum", 4, "maximum tightened"),
        ("Order properties devices minimum", 1, "minimum tightened"),
        ("Plan pattern", "^s", "body.plan: pattern changed"),
        ("Order additionalProperties", False, "body: unknown members are now rejected"),
        ("/leases post responses 201 headers", None, "response 201: header Location removed"),
        ("Order required", ["devices", "plan"], "body.plan: now required"),
        ("Plan enum", ["spot"], "body.plan: can no longer be reserved"),
        ("View properties id", None, "201.id: removed"),
        ("View properties id type", ["string", "null"], "201.id: can now be null"),
        ("View properties code format", "int64", "201.code: format changed"),
        ("View required", [], "201.id: now optional"),
        ("Event oneOf 0", None, "events[]: can no longer be type=ended"),
        ("Event oneOf 0 properties code", None, "events[].code: removed"),
    ],
)
def test_http(place, value, expected):
    """Sets `place` to `value`, or removes it for None."""
    current = copy.deepcopy(OPENAPI)
    *parents, last = (int(key) if key == "0" else key for key in place.split())
    parent = current["paths"] | current["components"]["schemas"]
    for key in parents:
        parent = parent[key]
    if value is None:
        del parent[last]
    else:
        parent[last] = value
    check(compat_http.breaks(OPENAPI, current), expected)


def test_alternatives_with_the_same_members_are_matched_by_their_schemas():
    def document(*patterns):
        choices = [{"type": "object", "properties": {"name": {"pattern": pattern}}} for pattern in patterns]
        body = {"content": {"application/json": {"schema": {"anyOf": choices}}}}
        return {"paths": {"/v1/shares": {"put": {"requestBody": body, "responses": {}}}}}

    check(compat_http.breaks(document("a", "b"), document("b", "a")), None)
    check(compat_http.breaks(document("a", "b"), document("a", "c")), "pattern changed from b")


def test_a_pattern_may_only_gain_alternatives():
    assert compat_http.widens("^(a|b)$", "^(a|c-d|b|e)$")
    assert not any(compat_http.widens("^(a|b)$", new) for new in ("^(a)$", "^(a|c)$", "^(a|bc)$", "^(a|b|c)x$"))
    assert not compat_http.widens("^(?!a|b)", "^(?!a|b|c)")


HELP = """\
Usage: holdfast [OPTIONS] <COMMAND>

Run jobs:
  lease  Lease GPUs (also: rent)

Exit codes:
   64  usage error
===
Usage: holdfast lease [OPTIONS] --for <DURATION> <DEVICES> [COMMAND]...

Arguments:
  <DEVICES>     Devices
  [COMMAND]...  Program

Options:
      --for <DURATION>  Duration
      --cpu <CPU>       Cores [default: the GPU's share]
      --plan <PLAN>     Plan [default: spot] [possible values: reserved,
                        spot]
      --topic <TOPICS>  Topics [alias: --topics]
  -y, --yes             Accept
"""


def program(pages, hidden):
    """A binary that prints these help pages, and also accepts the `hidden` argument."""
    root, lease = pages.split("===\n")

    def run(*args):
        if args[-1] == "--help":
            error = "" if args[-2] == hidden else f"unexpected argument '{args[-2].split('=')[0]}'"
            return subprocess.CompletedProcess(args, 64 * bool(error), "", error)
        page = root if args == ("help", "--all") else lease * (f" {args[0]}" in root or args[0] == hidden)
        return subprocess.CompletedProcess(args, 64 * (not page), page, "")

    return run


@pytest.mark.parametrize(
    ("old", "new", "hidden", "expected"),
    [
        ("Accept\n", "Agree\n      --new <N>  New\n", None, None),
        ("--for <DURATION>", "--for <TIME>", None, None),
        ("the GPU's share", "a share of the node", None, None),
        ("reserved,", "reserved, on-demand,", None, None),
        ("--topic <TOPICS>  Topics [alias: --topics]", "--kind <K>  K [aliases: --topic, --topics]", None, None),
        (" --for <DURATION> <", " <--for <DURATION>|--until <TIME>> <", None, None),
        (" [alias: --topics]", "", "--topics=0", None),
        ("reserved,", "", "--plan=reserved", None),
        (" (also: rent)", "", "rent", None),
        ("  lease  Lease GPUs", "  other  Other", None, "holdfast lease: removed"),
        (" (also: rent)", "", None, "rent: no longer an alias"),
        ("   64  usage error", "", None, "64: removed"),
        ("--cpu", "--cores", None, "--cpu: removed"),
        ("-y, ", "    ", None, "-y: removed"),
        (" [alias: --topics]", "", None, "--topics: removed"),
        ("reserved,", "", None, "--plan: value reserved removed"),
        ("default: spot", "default: reserved", None, "--plan: default changed"),
        ("the GPU's share", "1", None, "--cpu: default changed"),
        ("--yes  ", "--yes <BOOL>  ", None, "--yes: takes"),
        ("--cpu <CPU>", "--cpu", None, "--cpu: takes"),
        ("[OPTIONS] --for", "[OPTIONS] --cpu <CPU> --for", None, "--cpu: now required"),
        ("  [COMMAND]...  Program\n", "", None, "[COMMAND]...: removed"),
        ("[COMMAND]...", "<COMMAND>...", None, "[COMMAND]...: takes"),
        ("Program\n", "Program\n  <MORE>  More\n", None, "<MORE>: now required"),
    ],
)
def test_cli(old, new, hidden, expected):
    reference = "".join(f"```text\n{page}```\n" for page in HELP.split("===\n"))
    check(compat_cli.breaks(reference, program(edited(HELP, old, new), hidden)), expected)


METRICS = """\
# TYPE holdfast_leases gauge
holdfast_leases{status="a \\"b\\", c=\\"d",zone="a"} 1
# TYPE holdfast_wait_seconds histogram
holdfast_wait_seconds_bucket{le="1"} 2
holdfast_wait_seconds_sum 3
"""


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ('zone="a"} 1', 'zone="b",model="h100"} 7', None),
        ("c=", "e=", None),
        ("holdfast_leases", "holdfast_jobs", "holdfast_leases: removed"),
        ("gauge", "counter", "type changed from gauge to counter"),
        ("zone=", "site=", "label zone removed"),
        ("holdfast_wait_seconds_sum 3", "", "holdfast_wait_seconds_sum: no samples"),
    ],
)
def test_metrics(old, new, expected):
    check(compat_runtime.metric_breaks(METRICS, edited(METRICS, old, new)), expected)


@pytest.mark.parametrize(
    ("now", "expected"),
    [({"RANK": "0", "NEW": "1"}, None), ({}, "gang: RANK removed"), ({"RANK": "1"}, "gang: RANK changed")],
)
def test_workload_variables(now, expected):
    check(compat_runtime.variable_breaks({"gang": {"RANK": "0"}}, {"gang": now, "job": {"RANK": "0"}}), expected)


SAMPLE = "[backup]\nkeep = 48\n# Scheduled backups.\n# region = 'x'\n"


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("keep = 48", "keep = 48\nnew = 1", None),
        ("'x'", "'y'", None),
        ("48", "24", "backup.keep: default changed from 48 to 24"),
        ("keep", "# keep", "backup.keep: default changed from 48 to None"),
        ("# region", "region", "backup.region: default changed from None to 'x'"),
    ],
)
def test_configuration_defaults(old, new, expected):
    check(compat_config.default_breaks(SAMPLE, edited(SAMPLE, old, new)), expected)
