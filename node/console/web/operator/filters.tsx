// Filters that are stored in the URL.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { api, body } from "../api/client";
import { topics, useQuery } from "../api/query";
import { parameter, setParameters } from "../location";
import { t } from "../text";
import { Field } from "../ui/form";

interface Filter {
  name: string;
  label: string;
}

export function Choice({ name, label, choices }: Filter & { choices: [value: string, title: string][] }): JSX.Element {
  const value = parameter(name);
  // The URL may have a value that the list lacks, and an active filter must be visible.
  const all = !value || choices.some(([choice]) => choice === value) ? choices : [...choices, [value, value]];
  return (
    <Field label={label}>
      <select value={value} onChange={(event) => setParameters({ [name]: event.currentTarget.value })}>
        <option value="">{t("All")}</option>
        {all.map(([choice, title]) => (
          <option key={choice} value={choice}>
            {title}
          </option>
        ))}
      </select>
    </Field>
  );
}

/** Applies on Enter, on blur or when cleared, because a partial ID would be rejected. */
export function TextFilter({ name, label, example }: Filter & { example?: string }): JSX.Element {
  const value = parameter(name);
  const [draft, setDraft] = useState(value);
  useEffect(() => setDraft(value), [value]);
  const type = (text: string): void => {
    setDraft(text);
    if (!text) setParameters({ [name]: undefined });
  };
  return (
    <Field label={label}>
      <input
        type="search"
        value={draft}
        placeholder={example}
        onInput={(event) => type(event.currentTarget.value)}
        onChange={(event) => setParameters({ [name]: event.currentTarget.value.trim() })}
      />
    </Field>
  );
}

export function TenantChoice(): JSX.Element {
  const { data } = useQuery(null, () => body(api.GET("/v1/tenants")), { on: topics("security") });
  return (
    <Choice name="tenant" label={t("Tenant")} choices={data?.tenants.map(({ tenant }) => [tenant, tenant]) ?? []} />
  );
}
