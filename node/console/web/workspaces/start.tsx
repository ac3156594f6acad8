// The dialogs that create and start a workspace, with a live price.
import type { JSX } from "preact";
import { useId, useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { chosenTenant, type Values } from "../billing/inputs";
import { type Offers, useOffers } from "../leases/available";
import { GPUS_MAX, type LeaseRequest, parseImage, parseName } from "../leases/order";
import { parseCount, parseDuration } from "../leases/parse";
import { Price } from "../leases/quote";
import { useDebounced } from "../leases/settled";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Loaded } from "../ui/states";
import { hardware, type Props, paramsOf, type View, Warnings } from "./status";

/** Extra options of the GPU model list. Model names have no colon, so these cannot collide. */
const [SAME, NO_GPU] = [":same", ":none"];
const REFRESH_MS = 5_000;

/** The server's default, which it shortens to fit before a reservation. */
const DEFAULT_DURATION = "7d";

type Start = Partial<Pick<LeaseRequest, "duration_ms" | "devices" | "models">>;

function readStart(value: Values): Start {
  const [model, duration] = [value("model"), value("duration").trim()];
  const duration_ms = duration ? parseDuration(duration) : undefined;
  if (model === SAME) return { duration_ms };
  if (model === NO_GPU) return { duration_ms, devices: 0 };
  return { duration_ms, devices: parseCount(value("count").trim(), GPUS_MAX), models: [model] };
}

/** The request to quote: a start, and the priced fields that it inherits, as in `WorkspaceStart::merged`. */
function quoteRequest(start: Start, tenant?: string, last?: View["request"]): LeaseRequest {
  const inherits = (name: string): boolean =>
    /^(cap_micros|grace_ms)$/.test(name) ||
    (start.devices !== 0 && /^(plan|spot_ceiling_micros)$/.test(name)) ||
    (start.devices === undefined && /device|^(models|share_milli|compute_capability_min)$/.test(name));
  const inherited = Object.fromEntries(Object.entries(last ?? {}).filter(([name]) => inherits(name)));
  const duration_ms = start.duration_ms ?? parseDuration(DEFAULT_DURATION);
  return {
    devices: 0,
    ...inherited,
    ...start,
    duration_ms,
    tenant,
    kind: "session",
    single_node: true,
    command: ["sh"],
  };
}

interface HardwareProps {
  tenant?: string;
  /** Absent for a new one. */
  workspace?: View;
}

function HardwareFields({ tenant, workspace, offers }: HardwareProps & Pick<Offers, "offers">): JSX.Element {
  const first = workspace ? SAME : ((offers.find(({ free }) => free) ?? offers[0])?.model ?? NO_GPU);
  const [draft, setDraft] = useState<Record<string, string>>({ model: first, count: "1", duration: "" });
  const debounced = useDebounced(draft);
  const load = async (): Promise<{ order: LeaseRequest; quote: Schemas["Quote"] }> => {
    const start = readStart((name) => debounced[name] ?? "");
    const order = quoteRequest(start, tenant, workspace?.request);
    return { order, quote: await body(api.POST("/v1/quotes", { body: order })) };
  };
  const quoted = useQuery(debounced, load, { keep: true, everyMs: REFRESH_MS });
  const change = ({ currentTarget: { name, value } }: { currentTarget: { name: string; value: string } }): void =>
    setDraft((last) => ({ ...last, [name]: value }));
  return (
    <>
      <Field label={t("GPU model")}>
        <select name="model" value={draft.model} onChange={change}>
          {workspace && <option value={SAME}>{t("{gpus}, as before", { gpus: hardware(workspace) })}</option>}
          {offers.map(({ model, free }) => (
            <option key={model} value={model}>
              {t("{model} ({free} free)", { model: model.toUpperCase(), free })}
            </option>
          ))}
          <option value={NO_GPU}>{t("No GPU")}</option>
        </select>
      </Field>
      <div class="launch-fields">
        {draft.model !== SAME && draft.model !== NO_GPU && (
          <Field label={t("Number of GPUs")}>
            <input name="count" value={draft.count} onInput={change} inputMode="numeric" required autocomplete="off" />
          </Field>
        )}
        <Field label={t("Stop after")}>
          <input
            name="duration"
            value={draft.duration}
            onInput={change}
            placeholder={DEFAULT_DURATION}
            autocomplete="off"
          />
        </Field>
      </div>
      <Loaded query={quoted}>{(shown) => <Price {...shown} />}</Loaded>
    </>
  );
}

function Hardware(props: HardwareProps): JSX.Element {
  const query = useOffers(props.tenant ?? "");
  return <Loaded query={query}>{({ offers }) => <HardwareFields {...props} offers={offers} />}</Loaded>;
}

function Software({ tenant }: { tenant?: string }): JSX.Element {
  const query = { tenant: tenant ?? "default" };
  const catalog = useQuery(null, () => body(api.GET("/v1/images"))).data?.images ?? [];
  const own = useQuery(query, () => body(api.GET("/v1/saved-images", { params: { query } }))).data?.images ?? [];
  const templates = useQuery(null, () => body(api.GET("/v1/templates"))).data?.templates ?? [];
  const [id, [image, setImage], [chosen, setChosen]] = [useId(), useState(""), useState<string>()];
  const defaultTemplate = templates.find(({ template }) => template.default_for?.includes(image.trim()))?.name;
  return (
    <>
      <Field label={t("Image")} hint={t("Optional. A catalog name, a saved image or a registry reference.")}>
        <input name="image" list={id} {...PLAIN} onInput={(event) => setImage(event.currentTarget.value)} />
      </Field>
      <datalist id={id}>
        {[...new Set([...own, ...catalog].map(({ name }) => name))].map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
      <Field label={t("Template")}>
        <select
          name="template"
          value={chosen ?? defaultTemplate ?? ""}
          onChange={(event) => setChosen(event.currentTarget.value)}
        >
          <option value="">{t("None")}</option>
          {templates.map(({ name, template }) => (
            <option key={name} value={name}>
              {template.title || name}
            </option>
          ))}
        </select>
      </Field>
    </>
  );
}

/** The choice of `on_node_loss`, which a start repeats. */
function NodeLoss({ last }: { last?: View["request"] }): JSX.Element {
  const [action, setAction] = useState(last && "on_node_loss" in last ? String(last.on_node_loss) : "restart");
  return (
    <Field label={t("If its node is lost")}>
      <select name="on_node_loss" value={action} onChange={(event) => setAction(event.currentTarget.value)}>
        <option value="restart">{t("Restart it on another node")}</option>
        <option value="stop">{t("Stop it")}</option>
      </select>
    </Field>
  );
}

export function NameField({ label = t("Name") }: { label?: string }): JSX.Element {
  return (
    <Field label={label}>
      <input name="name" required {...PLAIN} />
    </Field>
  );
}

export function Create({ done }: Pick<Props, "done">): JSX.Element {
  const tenant = chosenTenant();
  const submit = async (value: Values): Promise<undefined> => {
    const [image, template] = [value("image").trim(), value("template")];
    const order = {
      name: parseName(value("name").trim()),
      devices: 0,
      ...readStart(value),
      job: image ? { image: parseImage(image) } : undefined,
      templates: template ? [template] : [],
      on_node_loss: value("on_node_loss") === "stop" ? ("stop" as const) : undefined,
    };
    await api.POST("/v1/workspaces", { params: { query: { tenant } }, body: order });
    done();
  };
  const title = t("New workspace of {tenant}", { tenant: tenant ?? "default" });
  return (
    <DialogButton label={t("Create workspace")} title={title} look="primary" submit={submit}>
      <NameField />
      <Software tenant={tenant} />
      <NodeLoss />
      <Hardware tenant={tenant} />
    </DialogButton>
  );
}

export function StartButton({ workspace, done }: Props): JSX.Element {
  const { name, tenant } = workspace;
  const submit = async (value: Values): Promise<undefined> => {
    const image = value("image").trim();
    const start = {
      ...readStart(value),
      job: image ? { image: parseImage(image) } : undefined,
      on_node_loss: value("on_node_loss") === "stop" ? ("stop" as const) : null,
    };
    await api.POST("/v1/workspaces/{name}/start", { params: paramsOf(workspace), body: start });
    done();
  };
  return (
    <DialogButton label={t("Start")} title={t("Start {name}", { name })} look="primary" submit={submit}>
      <Warnings of={workspace} />
      <Field
        label={t("New image")}
        hint={t("Optional. Only /workspace and /tmp move to it; installed packages stay in a snapshot.")}
      >
        <input name="image" {...PLAIN} placeholder={workspace.image ?? undefined} />
      </Field>
      <NodeLoss last={workspace.request} />
      <Hardware tenant={tenant} workspace={workspace} />
    </DialogButton>
  );
}
