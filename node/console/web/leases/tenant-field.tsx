// The choice of a tenant, for sessions that see all of them.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { seesAllTenants } from "../session";
import { t } from "../text";
import { Field } from "../ui/form";

interface TenantProps {
  value: string;
  /** The label of the empty option. */
  none: string;
  change: (tenant: string) => void;
}

function Choice({ value, none, change }: TenantProps): JSX.Element {
  const { data } = useQuery(null, () => body(api.GET("/v1/tenants")));
  const names = new Set([...(data?.tenants.map(({ tenant }) => tenant) ?? []), value].filter(Boolean));
  return (
    <Field label={t("Tenant")}>
      <select value={value} onChange={(event) => change(event.currentTarget.value)}>
        <option value="">{none}</option>
        {[...names].map((name) => (
          <option key={name} value={name}>
            {name}
          </option>
        ))}
      </select>
    </Field>
  );
}

export function TenantField(props: TenantProps): JSX.Element | null {
  return seesAllTenants() ? <Choice {...props} /> : null;
}
