// The dialog that creates a tenant with its credit limit, first payment and invitation.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { InstallDetails } from "../access/install";
import { parseAmount } from "../amount";
import { api, body } from "../api/client";
import { parseName } from "../leases/order";
import { link } from "../location";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Copyable } from "../ui/layout";
import { Edit, type Values } from "./inputs";
import { quota, TenantInputs } from "./tenant-actions";

function Invitation({ tenant, text }: { tenant: string; text: string }): JSX.Element {
  return (
    <>
      <p role="status">
        {t("Send this invitation to {tenant}. It signs in to the console and the CLI, and is not shown again.", {
          tenant,
        })}
      </p>
      <Copyable text={text} />
      <InstallDetails />
      <a href={link("/tenants", { tenant })}>{t("Open {name}", { name: tenant })}</a>
    </>
  );
}

export function CreateTenant({ currency }: { currency: string }): JSX.Element {
  // It takes several requests, so a second try continues after those that succeeded.
  const [partial, setPartial] = useState<{ tenant: string; paid?: boolean }>();
  const submit = async (value: Values): Promise<JSX.Element> => {
    const amount = (name: string): number | undefined =>
      value(name).trim() ? parseAmount(value(name), currency) : undefined;
    const [tenant, devices_max] = [parseName(value("name").trim()), quota(value) ?? undefined];
    const [limit, amount_micros, reference] = [amount("limit"), amount("payment"), value("reference").trim()];
    if (amount_micros && !reference) throw new Error(t("A payment needs a reference."));
    const [params, earlier] = [{ path: { tenant } }, partial?.tenant === tenant ? partial : undefined];
    // The PUT below is an upsert, so check that the tenant is new.
    const { tenants } = await body(api.GET("/v1/tenants", { params: { query: { name: tenant } } }));
    if (tenants.length && !earlier) throw new Error(t("Tenant {tenant} already exists.", { tenant }));
    await api.PUT("/v1/tenants/{tenant}", { params, body: { devices_max, trusted: Boolean(value("trusted")) } });
    let paid = earlier?.paid;
    try {
      if (limit !== undefined)
        await api.PUT("/v1/tenants/{tenant}/credit-limit", { params, body: { amount_micros: limit } });
      await api.PUT("/v1/tenants/{tenant}/address", { params, body: { address: value("address").trim() } });
      if (amount_micros && !paid) {
        await api.POST("/v1/tenants/{tenant}/transactions", {
          params,
          body: { kind: "payment", amount_micros, currency, reference },
        });
        paid = true;
      }
      // The token comes last: nobody can use the tenant before it has its limit.
      const created = await body(
        api.POST("/v1/tokens", { body: { kind: "access", role: "tenant", tenant, note: tenant } }),
      );
      setPartial(undefined);
      return <Invitation tenant={tenant} text={created.invitation ?? created.token} />;
    } catch (error) {
      setPartial({ tenant, paid });
      throw error;
    }
  };
  return (
    <DialogButton label={t("Create tenant")} title={t("New tenant")} look="primary" submit={submit}>
      <Field label={t("Name")}>
        <input name="name" required {...PLAIN} />
      </Field>
      <Edit
        name="limit"
        label={`${t("Credit limit")} (${currency})`}
        hint={t("0 for prepaid, or empty for the tariff’s default.")}
        initial="0"
      />
      <div class="launch-fields">
        <Edit name="payment" label={`${t("Payment")} (${currency})`} hint={t("Optional.")} initial="" />
        <Edit name="reference" label={t("Reference")} initial="" />
      </div>
      <Edit name="address" label={t("Name and address on invoices")} initial="" rows={2} />
      <TenantInputs />
      {partial && (
        <p class="banner">
          {t("{tenant} was created, but its setup is incomplete. Submit again to finish it.", {
            tenant: partial.tenant,
          })}
        </p>
      )}
    </DialogButton>
  );
}
