// The operator's logo, headline and help link.
import type { JSX } from "preact";
import { useRef } from "preact/hooks";
import { api, body } from "../api/client";
import { reloadAll } from "../api/live";
import { useQuery } from "../api/query";
import { Check, Edit, edited, type Values } from "../billing/inputs";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Card, Facts } from "../ui/layout";
import { Loaded } from "../ui/states";

/** As in proto/src/customer/branding.rs. */
const LOGO_BYTES_MAX = 64 * 1024;

async function encode(file: File): Promise<string> {
  if (!file.size || file.size > LOGO_BYTES_MAX) throw new Error(t("A PNG, JPEG, WebP or SVG file of at most 64 KiB."));
  return btoa(Array.from(new Uint8Array(await file.arrayBuffer()), (byte) => String.fromCharCode(byte)).join(""));
}

export function Branding(): JSX.Element {
  const [query, input] = [
    useQuery(null, () => body(api.GET("/v1/storefront/branding"))),
    useRef<HTMLInputElement>(null),
  ];
  const save = async (value: Values): Promise<undefined> => {
    const changed = (name: string): string | undefined => (edited(value, name) ? value(name) : undefined);
    const file = input.current?.files?.[0];
    const logo = file ? await encode(file) : value("remove") ? "" : undefined;
    await api.PUT("/v1/storefront/branding", {
      body: { headline: changed("headline"), help_url: changed("help_url"), logo },
    });
    reloadAll();
  };
  const edit = query.data && (
    <DialogButton label={t("Change branding")} confirm={t("Save")} title={t("Branding")} look="small" submit={save}>
      <Field label={t("Logo")} hint={t("A PNG, JPEG, WebP or SVG file of at most 64 KiB.")}>
        <input ref={input} type="file" accept="image/png,image/jpeg,image/webp,image/svg+xml" />
      </Field>
      {query.data.logo_url && <Check name="remove" label={t("Remove the logo")} />}
      <Edit name="headline" label={t("Headline")} initial={query.data.headline ?? ""} />
      <Edit name="help_url" label={t("URL of your help pages")} initial={query.data.help_url ?? ""} />
    </DialogButton>
  );
  return (
    <Card title={t("Branding")} actions={edit}>
      <Loaded query={query}>
        {({ logo_url, headline, help_url }) => (
          <Facts
            list
            items={[
              [t("Logo"), logo_url ? <img key="logo" class="logo-preview" src={logo_url} alt={t("Logo")} /> : "–"],
              [t("Headline"), headline ?? "–"],
              [t("URL of your help pages"), help_url ?? "–"],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
