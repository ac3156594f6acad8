// The language and theme, which follow the browser until the user chooses.
import { effect, type Signal, signal } from "@preact/signals";

function stored<T extends string>(name: string, choices: readonly T[], fallback: T): Signal<T> {
  const saved = choices.find((choice) => choice === localStorage.getItem(name));
  const value = signal(saved ?? fallback);
  effect(() => {
    document.documentElement.setAttribute(name, value.value);
    if (value.value !== fallback || localStorage.getItem(name)) localStorage.setItem(name, value.value);
  });
  return value;
}

export const language = stored("lang", ["en", "zh-CN"], navigator.language.startsWith("zh") ? "zh-CN" : "en");
export const theme = stored(
  "data-theme",
  ["light", "dark"],
  matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light",
);

/** The language as the API spells it. */
export function languageCode(): "en" | "zh" {
  return language.value === "en" ? "en" : "zh";
}
