// What the operator publishes about the business.
import { signal } from "@preact/signals";
import { api, body, type Schemas } from "../api/client";
import { link } from "../location";
import { languageCode } from "../preferences";

export const storefront = signal<Schemas["PublicPage"] | null>(null);

export async function loadStorefront(): Promise<void> {
  storefront.value = await body(api.GET("/v1/public"));
  if (storefront.value.logo_url)
    document.querySelector("link[rel=icon]")?.setAttribute("href", storefront.value.logo_url);
}

export function brand(): string {
  return storefront.value?.name || "Holdfast";
}

/** The URL that starts single sign-on. `tenant` switches to that tenant, or accepts its invitation. */
export function signInLink(query: { sign_up?: "true"; tenant?: string }): string {
  return link("/v1/sign-in/oidc", { ...query, language: languageCode() }).slice(1);
}
