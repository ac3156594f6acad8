// usage: node --test test/   The parts of web/leases that need no browser.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import { load } from "./load.mjs";

const web = await load("leases/parse", "leases/order", "leases/log-buffer", "leases/phases");

test("durations are read as people write them", () => {
  for (const text of ["90m", "90 min", "1.5H", "1h30m", "1 hour, and 30 minutes", "01:30:00", "0-1:30", "１小时30分钟"])
    assert.equal(web.parseDuration(text), 5_400_000, text);
  for (const text of ["", "2", "1:30", "3M", "1 month", "-1h", "1,5h", "12-26", "0s", "401d", "1h later"])
    assert.throws(() => web.parseDuration(text), /Use /, text);
  assert.equal(web.spellDuration(90_061_500), "1d1h1m1s500ms");
});

test("amounts are exact and in the cluster's currency", () => {
  for (const text of ["2.9", "$2.90", "2.90 usd", "US$ 2.900000"])
    assert.equal(web.parseAmount(text, "USD"), 2_900_000);
  assert.equal(web.parseAmount(".07", "USD"), 70_000);
  assert.equal(web.parseAmount("￥1,000.5元", "CNY"), 1_000_500_000);
  for (const text of ["0", "-1", "2,90", "1,000", "1e3", "€5", "0.0000001", "1000000001"])
    assert.throws(() => web.parseAmount(text, "USD"), Error, text);
});

test("each mistake is reported for its field", () => {
  const wrong = {
    duration: "2",
    cap: "x",
    name: "a b",
    nodes: "2",
    environment: "A",
    secrets: "a=b",
    outputs: "../x",
    image: "a.tar",
  };
  const { order, errors } = web.readDraft({ ...web.BLANK, ...wrong }, "USD");
  assert.equal(order, undefined);
  assert.deepEqual(Object.keys(errors).sort(), Object.keys(wrong).sort());
});

test("a shell reads the equivalent command back unchanged", () => {
  const command = 'echo "it\'s $HOME" `id` ~ * \\\n!x; 训练';
  const { order } = web.readDraft(
    { ...web.BLANK, command, environment: 'export A="b c"\r\n# x', outputs: "-o" },
    "USD",
  );
  const printed = execFileSync("sh", ["-c", `holdfast() { printf '%s\\0' "$@"; }; ${web.commandLine(order)}`]);
  const flags = ["--for", "1h", "--env", "A=b c", "--output=-o", "--detach"];
  assert.deepEqual(String(printed).split("\0"), ["lease", "create", "1xany", ...flags, "--", "sh", "-c", command, ""]);
});

function shown(chunks) {
  const buffer = new web.LogBuffer();
  for (const text of chunks) buffer.add({ rank: 0, epoch: 1, position: 1, text });
  return buffer.lines.map(({ spans }) => spans.map(({ text, look }) => (look ? `[${look}]${text}` : text)).join(""));
}

test("logs show what a terminal would, wherever a chunk ends", () => {
  for (const [output, lines] of [
    ["a\r\n\r\nb", ["a", "", "b"]],
    ["\r 10%\r100%\ndone\n", ["100%", "done"]],
    ["outer 1\n\rinner 1\x1b[A\router 2\n\rinner 2", ["outer 2", "inner 2"]],
    ["\x1b[31mno\x1b[0m \x1b[38;5;1mx\x1b[m", ["[red]no x"]],
    ["\x1b]8;;https://example.com\x1b\\link\x1b]8;;\x07\x1b[?25l\x1b(B <b>😀", ["link <b>😀"]],
    ["-\b|\b/", ["/"]],
  ])
    for (const chunks of [[output], [...output]]) assert.deepEqual(shown(chunks), lines, JSON.stringify(chunks));
});

test("logs stay bounded", () => {
  assert.equal(shown(["x\n".repeat(3 * web.LINES_MAX)]).length, web.LINES_MAX);
  const lines = shown(["x".repeat(20_000)]);
  assert.ok(lines.every((line) => line.length <= 4_096));
  assert.equal(lines.join("").length, 20_000);
});

test("logs resume behind each rank's last record, and repeat no note", () => {
  const [buffer, note] = [new web.LogBuffer(), { rank: 0, epoch: 2, position: 0, text: "", note: "moved" }];
  const records = [
    [0, 1, "a"],
    [1, 1, "b"],
    [0, 1, "c"],
    [0, 2, "d"],
  ].map(([rank, epoch, text], position) => ({ rank, epoch, position, text }));
  for (const record of [...records, note, note]) buffer.add(record);
  assert.deepEqual(
    buffer.lines.map(({ spans }) => spans[0].text),
    ["ac", "b", "d", "moved"],
  );
  assert.equal(buffer.after, "0:2:3,1:1:1");
});

/** Returns the outages of a lease that runs on a and b from time 2, with each further event one time unit later. */
function outages(...events) {
  const all = [["lease-requested"], placed(1), ["lease-activated"], ...events];
  const lines = all.map(([type, data], at_ms) => ({ at_ms, event: { type: `holdfast.${type}`, data } }));
  return web.fold(lines).outages.map(({ cause, until, fault, resumed }) => [cause.at_ms, until, fault, resumed?.epoch]);
}
const placed = (epoch) => ["placement-committed", { epoch, allocations: [{ node: "a" }, { node: "b" }] }];
const frozen = (node) => ["lease-frozen", { node }];
const thawed = (node) => ["lease-thawed", { node }];
const moving = (reason) => ["lease-migrating", { reason }];

test("an outage lasts from the first interruption until the lease runs or ends", () => {
  assert.deepEqual(outages(frozen("a"), moving("node a is lost"), placed(2), ["lease-activated"]), [[3, 6, true, 2]]);
  assert.deepEqual(outages(moving("node a is drained"), placed(2), ["lease-activated"]), [[3, 5, false, 2]]);
  assert.deepEqual(outages(frozen("a"), thawed("b")), [[3, 4, true, 1]]);
  assert.deepEqual(outages(frozen("a"), moving("node a is lost"), thawed("a")), [[3, 5, true, 1]]);
  assert.deepEqual(outages(frozen("a"), placed(2), moving("node b is lost"), thawed("b")), [[3, undefined, true, undefined]]);
  assert.deepEqual(outages(frozen("a"), ["lease-ending"], ["lease-ended"]), [[3, 4, true, undefined]]);
  assert.deepEqual(outages(["attempt-ended"], ["lease-ending"], ["lease-ended"]), []);
});

test("a short outage stays visible in a long lease", () => {
  const day = 86_400_000;
  const x = web.scale([0, day, day + 2_000, 2 * day]);
  assert.deepEqual([x(0), x(2 * day)], [0, 100]);
  assert.ok(x(day + 2_000) - x(day) > 5);
});

test("charges in the history add up as on the bill", () => {
  const line = { event: { type: "holdfast.lease-charged", data: { amount_micros: 64_000 } } };
  const amounts = web.roundCharges([line, line], "USD").map(({ event }) => event.data.amount_micros);
  assert.deepEqual(amounts, [60_000, 70_000]);
});
