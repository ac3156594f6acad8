// Fields that the gallery and a workspace's dialogs share.
import type { JSX } from "preact";
import { useId, useState } from "preact/hooks";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { t } from "../text";
import { Field, PLAIN } from "../ui/form";
import { DEFAULT_DURATION } from "./order";
import type { View } from "./status";

export function NameField({ label = t("Name") }: { label?: string }): JSX.Element {
  return (
    <Field label={label}>
      <input name="name" required {...PLAIN} />
    </Field>
  );
}

interface ImageProps {
  label: string;
  hint: string;
  tenant?: string;
  /** What an empty field stands for. */
  fallback?: string | null;
  required?: boolean;
}

/** Suggests the tenant's saved images and those of the catalog. */
export function ImageField({ label, hint, tenant, fallback, required }: ImageProps): JSX.Element {
  const [id, query] = [useId(), { tenant: tenant ?? "default" }];
  const catalog = useQuery(null, () => body(api.GET("/v1/images"))).data?.images ?? [];
  const own = useQuery(query, () => body(api.GET("/v1/saved-images", { params: { query } }))).data?.images ?? [];
  return (
    <>
      <Field label={label} hint={hint}>
        <input name="image" list={id} placeholder={fallback ?? undefined} required={required} {...PLAIN} />
      </Field>
      <datalist id={id}>
        {[...new Set([...own, ...catalog].map(({ name }) => name))].map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
    </>
  );
}

export function StopAfter({ value, change }: { value: string; change: (value: string) => void }): JSX.Element {
  return (
    <Field label={t("Stop after")}>
      <input
        value={value}
        onInput={(event) => change(event.currentTarget.value)}
        placeholder={DEFAULT_DURATION}
        {...PLAIN}
      />
    </Field>
  );
}

/** The choice of `on_node_loss`, which a start repeats. */
export function NodeLoss({ last }: { last?: View["request"] }): JSX.Element {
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
