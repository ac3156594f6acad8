// The form that creates a service, with the price of an instance.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, type Schemas } from "../api/client";
import { useAction } from "../api/query";
import { useOffers } from "../leases/available";
import { LiveQuote, useQuote } from "../leases/launch";
import { type Form, HardwareFields, ImageField, Input, VariableFields } from "../leases/launch-fields";
import { BLANK, type Draft, type LeaseRequest, readDraft } from "../leases/order";
import { TenantField } from "../leases/tenant-field";
import { UploadField, UploadProgress, useUpload } from "../leases/upload-field";
import { link } from "../location";
import { t } from "../text";
import { Field, PLAIN } from "../ui/form";
import { Card, Page } from "../ui/layout";
import { Failure, Loaded } from "../ui/states";
import { RangeFields } from "./actions";

/** Instances are leases of a day, which the cluster renews. */
const INSTANCE_LEASE_MS = 86_400_000;

function serviceRequest(
  { label, cap_micros, kind, ...order }: LeaseRequest,
  values: FormData,
): Schemas["ServiceOrder"] {
  const value = (name: string): string => String(values.get(name) ?? "").trim();
  const [port, path] = [Number(value("port")), value("health")];
  if (kind === "session" && !order.job?.image) throw new Error(t("Give a command, an image, or both."));
  return {
    name: label ?? "",
    instance: {
      ...order,
      command: (kind === "session" ? [] : order.command) as LeaseRequest["command"],
      environment: port ? { ...order.environment, PORT: String(port) } : order.environment,
      duration_ms: INSTANCE_LEASE_MS,
      isolation: "keep",
    },
    settings: { instances_min: Number(value("min")), instances_max: Number(value("max")), cap_micros },
    health: { path: path ? path.replace(/^\/?/, "/") : undefined },
    // Defaults are left out, because a cluster that is being upgraded rejects these options.
    access: (value("access") || undefined) as Schemas["ServiceAccess"] | undefined,
    own_network: port ? true : undefined,
  };
}

function Fields({ form }: { form: Form }): JSX.Element {
  const { currency } = form.offers;
  return (
    <div class="launch-fields">
      <Input form={form} name="name" label="Name" required />
      <ImageField form={form} />
      <HardwareFields form={form} />
      <Input
        form={form}
        name="command"
        label="Command"
        rows={2}
        example="vllm serve MODEL --port $PORT"
        hint={t("It must listen on 127.0.0.1:$PORT. Leave it empty to run the image’s own.")}
      />
      <RangeFields min={1} max={1} />
      <Field label={t("Health check path")} hint={t("Optional.")}>
        <input name="health" placeholder="/health" {...PLAIN} />
      </Field>
      <Field label={t("Fixed port")} hint={t("Only for a server that ignores $PORT.")}>
        <input name="port" type="number" min={1} max={65_535} />
      </Field>
      <Field label={t("Access")} hint={t("A private service needs an API key.")}>
        <select name="access">
          <option value="">{t("Private")}</option>
          <option value="signed-in">{t("Signed-in")}</option>
          <option value="public">{t("Public")}</option>
        </select>
      </Field>
      <Input form={form} name="cap" label="Cost cap" hint={t("Optional, in {currency}.", { currency })} />
      <TenantField value={form.draft.tenant} none={t("Default")} change={(tenant) => form.change({ tenant })} />
      <VariableFields form={form} />
    </div>
  );
}

function ServiceForm(form: Omit<Form, "errors">): JSX.Element {
  const { order, errors } = readDraft({ ...form.draft, nodes: "1" }, form.offers.currency);
  const [quoted, upload, action] = [useQuote(order && { ...order, label: undefined }), useUpload(), useAction()];
  const send = (event: SubmitEvent & { currentTarget: HTMLFormElement }): void => {
    event.preventDefault();
    event.currentTarget.querySelector<HTMLElement>("[aria-invalid=true]")?.focus();
    const values = new FormData(event.currentTarget);
    if (!order || action.busy) return;
    action.run(async () => {
      const service = serviceRequest(order, values);
      await api.POST("/v1/services", { body: { ...service, instance: await upload.attach(service.instance) } });
      location.hash = link(`/services/${service.name}`, { tenant: form.draft.tenant });
    });
  };
  return (
    <form class="launch" onSubmit={send}>
      <Card title={t("Workload")}>
        <Fields form={{ ...form, errors, order: quoted.data?.order }} />
        <UploadField upload={upload} />
      </Card>
      <Card title={t("One instance for one hour")}>
        <LiveQuote quoted={order && quoted} />
        <p>{t("Each instance is billed until you scale the service down or delete it.")}</p>
        {action.error && action.error.message !== quoted.error?.message && <Failure error={action.error} />}
        <UploadProgress upload={upload} />
        <button type="submit" class="primary" disabled={action.busy}>
          {t("Create service")}
        </button>
      </Card>
    </form>
  );
}

export function CreateService(): JSX.Element {
  const [typed, setTyped] = useState<Partial<Draft>>({});
  const change = (more: Partial<Draft>): void => setTyped((last) => ({ ...last, ...more }));
  return (
    <Page title={t("New service")}>
      <Loaded query={useOffers(typed.tenant ?? "")}>
        {(offers) => (
          <ServiceForm
            draft={{ ...BLANK, model: offers.offers[0]?.model ?? "", ...typed }}
            offers={offers}
            change={change}
          />
        )}
      </Loaded>
    </Page>
  );
}
