// Opening, scaling, rolling back and deleting a service.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { reloadAll } from "../api/live";
import { checkTyped, TypedName, type Values } from "../billing/inputs";
import { link } from "../location";
import { seesAllTenants } from "../session";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Copyable } from "../ui/layout";
import { OpenButton } from "../ui/open";
import type { ServiceView } from "./list";

export interface Props {
  service: ServiceView;
}

export function paramsOf({ name, tenant }: ServiceView): { path: { service: string }; query: { tenant: string } } {
  return { path: { service: name }, query: { tenant } };
}

export function Open({ service }: Props): JSX.Element {
  const { name, tenant, host_url, options } = service;
  const [label, params] = [t("Open {name}", { name }), paramsOf(service)];
  if (host_url && (options?.access ?? "private") !== "private")
    return <OpenButton label={label} ticket={() => body(api.POST("/v1/services/{service}/ticket", { params }))} />;
  return (
    <DialogButton label={label} title={label} look="primary">
      <p>
        {host_url
          ? t("This service is private. Run this on your computer to open it in your browser:")
          : t("This cluster has no domain for links. Run this on your computer to open it in your browser:")}
      </p>
      <Copyable text={`holdfast service open ${name}${seesAllTenants() ? ` --tenant ${tenant}` : ""}`} />
    </DialogButton>
  );
}

export function RangeFields({ min, max }: { min?: number; max?: number }): JSX.Element {
  return (
    <>
      {" "}
      <Field label={t("Fewest instances")} hint={t("With 0, an idle service costs nothing.")}>
        <input name="min" type="number" min={0} required defaultValue={min} />
      </Field>
      <Field label={t("Most instances")}>
        <input name="max" type="number" min={0} required defaultValue={max} />
      </Field>
    </>
  );
}

export function Scale({ service }: Props): JSX.Element {
  const submit = async (value: (name: string) => string): Promise<undefined> => {
    const range = { instances_min: Number(value("min")), instances_max: Number(value("max")) };
    const settings = { ...service.settings, ...range };
    await api.POST("/v1/services/{service}/update", { params: paramsOf(service), body: { settings } });
    reloadAll();
  };
  return (
    <DialogButton label={t("Scale")} title={service.name} submit={submit}>
      <RangeFields min={service.settings.instances_min} max={service.settings.instances_max} />
    </DialogButton>
  );
}

export function RollBack({ service }: Props): JSX.Element | null {
  const others = service.revisions.filter((revision) => revision !== service.revision).sort((a, b) => b - a);
  if (!others.length) return null;
  const submit = async (value: Values): Promise<undefined> => {
    const request = { revision: Number(value("revision")) || undefined };
    await api.POST("/v1/services/{service}/rollback", { params: paramsOf(service), body: request });
    reloadAll();
  };
  return (
    <DialogButton label={t("Roll back")} title={service.name} submit={submit}>
      <p>{t("Instances are replaced gradually. Secrets keep their current values.")}</p>
      <Field label={t("Revision")}>
        <select name="revision">
          <option value="">{t("The last one that served")}</option>
          {others.map((revision) => (
            <option key={revision}>{revision}</option>
          ))}
        </select>
      </Field>
    </DialogButton>
  );
}

export function Delete({ service }: Props): JSX.Element {
  const submit = async (value: Values): Promise<undefined> => {
    checkTyped(value, service.name);
    await api.DELETE("/v1/services/{service}", { params: paramsOf(service) });
    location.replace(link("/services"));
  };
  return (
    <DialogButton label={t("Delete")} title={service.name} look="danger" submit={submit}>
      <p>{t("Its instances stop, and its URL and API keys stop working. This cannot be undone.")}</p>
      <TypedName name={service.name} />
    </DialogButton>
  );
}
