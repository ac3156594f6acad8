// usage: node --test test/   The figures and words that customers read.
import assert from "node:assert/strict";
import { test } from "node:test";
import { load } from "./load.mjs";

const web = await load("format", "text", "session", "preferences", "api/errors");

test("hardware reads as its maker writes it", () => {
  for (const [model, name] of [
    ["h100", "H100"],
    ["rtx4090", "RTX 4090"],
    ["rtx4060-ti-16gb", "RTX 4060 Ti 16 GB"],
    ["h100-pcie", "H100 PCIe"],
    ["a100-40gb-1g-5gb", "A100 40 GB 1g.5gb"],
  ])
    assert.equal(web.gpuName(model), name);
  // As nvidia-smi reports an H100, an RTX 4090, an H200, an L40S, an L4 and a T4.
  assert.deepEqual([81_559, 24_564, 143_771, 46_068, 23_034, 15_360].map(web.gpuMemory), [
    "80 GB",
    "24 GB",
    "141 GB",
    "48 GB",
    "24 GB",
    "16 GB",
  ]);
  assert.deepEqual([4_840, 250, 24_000].map(web.cores), ["5", "0.3", "24"]);
  assert.deepEqual([0, 999, 999_999, 1_540_000_000].map(web.size), ["0 B", "999 B", "1 MB", "1.5 GB"]);
});

test("a price tag is short and never too low", () => {
  assert.deepEqual(
    [405_000, 400_001, 2_900_000, 4_510, 0].map((micros) => web.price(micros, "USD")),
    ["$0.41/h", "$0.41/h", "$2.90/h", "$0.0046/h", "$0.00/h"],
  );
  assert.equal(web.price(61_200_000, "JPY"), "¥62/h");
  for (let micros = 1; micros < 1e11; micros = Math.ceil(micros * 1.07)) {
    const shown = Math.round(1e6 * Number(web.price(micros, "USD").replace(/[^\d.]/g, "")));
    assert.ok(shown >= micros && shown <= micros * 1.1, `${micros} is shown as ${shown}`);
  }
});

test("customers read their own words, but names, IDs and commands stay", () => {
  const sentence = "A tenant's lease waits for lease-7 in /tenant; see `holdfast lease list`";
  web.session.value = { role: "tenant", tenant: "blue" };
  assert.equal(web.word(sentence), "An account's job waits for lease-7 in /tenant; see `holdfast lease list`");
  assert.equal(web.t("Waiting: {reason}", { reason: "2 leases are ahead" }), "Waiting: 2 jobs are ahead");
  assert.equal(
    web.t("This key loses access to every lease of {tenant}.", { tenant: "tenant" }),
    "This key loses access to every job of tenant.",
  );
  web.language.value = "zh-CN";
  assert.deepEqual([web.t("Leases"), web.t("Tenant")], ["作业", "账户"]);
  web.language.value = "en";
  web.session.value = { role: "operator" };
  assert.deepEqual([web.t("Leases"), web.word(sentence)], ["Leases", sentence]);
});

test("a warning loses its command and nothing else", () => {
  const kept = "its image was changed; other files stay in snapshot 4";
  assert.equal(web.withoutCommands(`${kept}, which \`holdfast workspace restore dev 4\` brings back`), kept);
  assert.equal(web.withoutCommands(`${kept}; see \`holdfast balance\``), kept);
});
