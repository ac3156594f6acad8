// Turns the launch form into a lease request, and a request into the equivalent CLI command.
import type { Schemas } from "../api/client";
import { t } from "../text";
import { parseAmount, parseCount, parseDuration, spellDuration } from "./parse";

export type LeaseRequest = Schemas["LeaseOrder"];

export const BLANK = {
  tenant: "",
  model: "",
  gpus: "1",
  duration: "1h",
  plan: "",
  cap: "",
  name: "",
  command: "",
  image: "",
  nodes: "",
  zone: "",
  environment: "",
  secrets: "",
  outputs: "",
  checkpoints: "",
  inputs: "",
  mpi: "",
  bitstream: "",
  recipe: "",
  notify: "",
};
/** The form's fields as typed. */
export type Draft = typeof BLANK;
export type Errors = Partial<Draft>;

/** A request without a plan uses a matching commitment, and is otherwise on demand. */
export const PLANS = ["on-demand", "spot", "reserved"] as const;
export const GPUS_MAX = 1_024;
const NAME_BYTES_MAX = 63;
const VARIABLE = /^[A-Za-z_]\w*$/;

function lines(text: string): string[] {
  return text.split(/[\r\n]+/).flatMap((line) => line.trim() || []);
}

export function parseName(text: string): string {
  if (!/^(?![.-])[\p{L}\p{M}\d_.-]+(?<![.-])$/u.test(text))
    throw new Error(t("Use letters, digits and _, with - or . between them, and no spaces."));
  if (new TextEncoder().encode(text).length > NAME_BYTES_MAX)
    throw new Error(t("Use at most 63 bytes (21 Chinese characters)."));
  return text;
}

/** Accepts what a pasted `.env` file has: comments, `export` and quotes. */
function environment(text: string): Record<string, string> {
  const assignment = (line: string): [string, string] => {
    const [, key, value = ""] = /^(?:export\s+)?([A-Za-z_]\w*)\s*=\s*(.*)$/s.exec(line) ?? [];
    if (!key) throw new Error(t("Write NAME=VALUE on each line."));
    return [key, value.replace(/^(["'])(.*)\1$/s, "$2")];
  };
  return Object.fromEntries(lines(text).flatMap((line) => (line.startsWith("#") ? [] : [assignment(line)])));
}

function secrets(text: string): string[] {
  const names = text.split(/[\s,，]+/).filter(Boolean);
  if (!names.every((name) => VARIABLE.test(name))) throw new Error(t("Give the names of secrets, not their values."));
  return [...new Set(names)];
}

function output(line: string): Schemas["Output"] {
  const [, given = line, key] = /^(.*?):s3:\/\/(.+)$/i.exec(line) ?? [];
  const path = given.replace(/^\/workspace\//, "");
  if (!path || /^\/|:\/\//.test(path) || path.split("/").includes(".."))
    throw new Error(t("Use paths inside the working directory, such as results or model:s3://bucket/key."));
  return { path, url: key && `s3://${key}` };
}

function input(line: string): Schemas["Input"] {
  const [, key, path] = /^s3:\/\/(.+):([^:]+)$/i.exec(line) ?? [];
  if (!key || !path) throw new Error(t("Write s3://BUCKET/KEY:PATH on each line."));
  return { url: `s3://${key}`, path: output(path).path };
}

/** The fields that a recipe fills. Without one, they are emptied. */
export function ofRecipe(recipe?: Schemas["Recipe"]): Partial<Draft> {
  const { gpus = "1xany", env = {}, ...options } = recipe?.options ?? {};
  const [, count = "1", model = "any"] = /^(\d+)x(.+)$/.exec(gpus) ?? [];
  return {
    ...(model === "any" ? {} : { model }),
    recipe: recipe?.name ?? "",
    gpus: count,
    duration: options.for ?? BLANK.duration,
    nodes: String(options.nodes ?? ""),
    image: options.image ?? "",
    command: options.command ?? "",
    environment: Object.entries(env)
      .map((pair) => pair.join("="))
      .join("\n"),
    outputs: options.output?.join("\n") ?? "",
    checkpoints: options.checkpoint_dir ?? "",
    mpi: options.mpi ? "yes" : "",
    bitstream: options.bitstream ?? "",
  };
}

export function parseImage(name: string): Schemas["Image"] {
  if (/^([/.]|(oci|docker)-archive:)|\.(tar|tar\.gz|tgz)$/.test(name))
    throw new Error(t("Only the CLI can upload an image archive."));
  return { name };
}

/** Whatever the form leaves out gets the server's default, which is also the CLI's. */
export function readDraft(draft: Draft, currency: string): { order?: LeaseRequest; errors: Errors } {
  const errors: Errors = {};
  const required = <T>(field: keyof Draft, parse: (text: string) => T): T | undefined => {
    try {
      return parse(draft[field].trim());
    } catch (error) {
      errors[field] = (error as Error).message;
      return undefined;
    }
  };
  const optional: typeof required = (field, parse) => (draft[field].trim() ? required(field, parse) : undefined);
  const devices = required("gpus", (text) => parseCount(text, GPUS_MAX)) ?? 0;
  const nodes = optional("nodes", (text) => parseCount(text, GPUS_MAX));
  if (nodes && devices % nodes) errors.nodes = t("The GPUs must divide evenly among the nodes.");
  const script = draft.command.trim();
  const command = script ? ["sh", "-c", script] : ["sh"];
  const order: LeaseRequest = {
    tenant: draft.tenant || undefined,
    devices,
    models: draft.model ? [draft.model] : [],
    duration_ms: required("duration", parseDuration) ?? 0,
    plan: PLANS.find((plan) => plan === draft.plan),
    cap_micros: optional("cap", (text) => parseAmount(text, currency)),
    label: optional("name", parseName),
    // A session's workload is a shell that waits, so that the lease lasts for terminals.
    kind: script ? "job" : "session",
    command: command as LeaseRequest["command"],
    single_node: nodes === 1,
    nodes: nodes === 1 ? undefined : nodes,
    zones: draft.zone ? [draft.zone] : [],
    environment: optional("environment", environment),
    checkpoint_dir: optional("checkpoints", String),
    notify: draft.notify ? true : undefined,
    job: {
      image: optional("image", parseImage),
      secrets: optional("secrets", secrets),
      outputs: optional("outputs", (text) => lines(text).map(output)),
      inputs: optional("inputs", (text) => lines(text).map(input)),
      mpi: draft.mpi ? true : undefined,
      bitstream: optional("bitstream", (text) => output(text).path),
    },
  };
  return { order: Object.keys(errors).length ? undefined : order, errors };
}

/** Joins words so that a POSIX shell reads them back unchanged. */
export function shellWords(words: string[]): string {
  const quote = (word: string): string =>
    /^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
  return words.map(quote).join(" ");
}

/** `run` also uploads the current directory. */
export function commandLine(order: LeaseRequest, verb: "lease" | "run" = "lease"): string {
  const flag = (name: string, ...values: (string | number | false | null | undefined)[]): string[] =>
    values.flatMap((value) => {
      if (!value) return [];
      return String(value).startsWith("-") ? [`--${name}=${value}`] : [`--${name}`, String(value)];
    });
  const { job, kind } = order;
  return shellWords([
    ...(verb === "lease" ? ["holdfast", "lease", "create"] : ["holdfast", verb]),
    `${order.devices}x${order.models?.[0] ?? "any"}`,
    ...flag("for", spellDuration(order.duration_ms)),
    ...flag("plan", order.plan),
    ...flag("cap", order.cap_micros && order.cap_micros / 1e6),
    ...flag("name", order.label),
    ...flag("tenant", order.tenant),
    ...flag("image", job?.image?.name),
    ...flag("nodes", order.single_node ? 1 : order.nodes),
    ...flag("zone", ...(order.zones ?? [])),
    ...flag("env", ...Object.entries(order.environment ?? {}).map((pair) => pair.join("="))),
    ...flag("secret", ...(job?.secrets ?? [])),
    ...flag("output", ...(job?.outputs ?? []).map(({ path, url }) => (url ? `${path}:${url}` : path))),
    ...flag("input", ...(job?.inputs ?? []).map(({ url, path }) => `${url}:${path}`)),
    ...flag("bitstream", job?.bitstream),
    ...(job?.mpi ? ["--mpi"] : []),
    ...flag("checkpoint-dir", order.checkpoint_dir),
    ...flag("kind", kind === "session" && kind),
    ...(order.notify ? ["--notify"] : []),
    "--detach",
    ...(kind === "session" ? [] : ["--", ...order.command]),
  ]);
}
