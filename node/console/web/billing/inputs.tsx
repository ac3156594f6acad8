// Inputs that the billing and access pages share.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { parameter, setParameters } from "../location";
import { seesAllTenants, session } from "../session";
import { t } from "../text";
import { Field, PLAIN } from "../ui/form";

/** Returns the value of a submitted form's named input. */
export type Values = (name: string) => string;

/** The session's own tenant, or else the one in the URL; `undefined` stands for all. */
export function chosenTenant(): string | undefined {
  return (seesAllTenants() ? parameter("tenant") : session.value?.tenant) || undefined;
}

export function useTenantNames(): string[] {
  const query = useQuery("tenants", () => body(api.GET("/v1/tenants")), {
    on: (event) => event.type === "holdfast.tenant-set",
  });
  return query.data?.tenants.map(({ tenant }) => tenant) ?? [];
}

/** A select whose value is the URL parameter `name`. The first option is the default. */
export function Choice(props: { label: string; name: string; options: [value: string, label: string][] }): JSX.Element {
  const { label, name, options } = props;
  const value = parameter(name) || options[0]?.[0];
  return (
    <Field label={label}>
      <select value={value} onChange={(event) => setParameters({ [name]: event.currentTarget.value })}>
        {options.map(([value, label]) => (
          <option key={value} value={value}>
            {label}
          </option>
        ))}
        {options.every(([known]) => known !== value) && <option>{value}</option>}
      </select>
    </Field>
  );
}

/** Without `fallback`, the default is all tenants. */
export function TenantChoice({ fallback }: { fallback?: string }): JSX.Element {
  const others = useTenantNames().filter((name) => name !== fallback);
  const first: [string, string] = fallback ? [fallback, fallback] : ["", t("All tenants")];
  return (
    <Choice
      label={t("Tenant")}
      name="tenant"
      options={[first, ...others.map((name): [string, string] => [name, name])]}
    />
  );
}

export function Search({ label }: { label: string }): JSX.Element {
  return (
    <Field label={label}>
      <input
        type="search"
        value={parameter("q")}
        onInput={(event) => setParameters({ q: event.currentTarget.value })}
      />
    </Field>
  );
}

/** Returns the rows whose text contains what was typed into `Search`. */
export function filterBySearch<T>(rows: readonly T[], text: (row: T) => string): readonly T[] {
  const wanted = parameter("q").trim().toLowerCase();
  return wanted ? rows.filter((row) => text(row).toLowerCase().includes(wanted)) : rows;
}

export function Check(props: { name: string; label: string; initial?: boolean }): JSX.Element {
  const [initial] = useState(props.initial);
  return (
    <label class="check">
      <input type="checkbox" name={props.name} defaultChecked={initial} />
      <input type="hidden" name={`${props.name}.was`} value={initial ? "on" : ""} />
      {props.label}
    </label>
  );
}

/** An input for an existing value. It keeps the value that it opened with, whatever events arrive meanwhile. */
export function Edit(props: {
  name: string;
  label: string;
  hint?: string;
  initial: string;
  rows?: number;
}): JSX.Element {
  const { name, label, hint, rows } = props;
  const [initial] = useState(props.initial);
  return (
    <Field label={label} hint={hint}>
      {rows ? (
        <textarea name={name} rows={rows} defaultValue={initial} />
      ) : (
        <input name={name} defaultValue={initial} autocomplete="off" />
      )}
      <input type="hidden" name={`${name}.was`} value={initial} />
    </Field>
  );
}

/** Whether the user changed an `Edit` or `Check`. Sending only those preserves concurrent changes. */
export function edited(value: Values, name: string): boolean {
  return value(name) !== value(`${name}.was`);
}

/** Asks for a name before something is destroyed. See `checkTyped`. */
export function TypedName({ name }: { name: string }): JSX.Element {
  return (
    <Field label={t("Type {name} to confirm", { name })}>
      <input name="typed" required {...PLAIN} />
    </Field>
  );
}

export function checkTyped(value: Values, name: string): void {
  if (value("typed").trim() !== name) throw new Error(t("The name does not match. Nothing was changed."));
}
