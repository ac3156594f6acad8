// Imports modules of web/ without a browser.
import { fileURLToPath } from "node:url";
import { buildSync } from "esbuild";

/** @param {string[]} names */
export function load(...names) {
  const { outputFiles } = buildSync({
    stdin: {
      contents: names.map((name) => `export * from "./${name}";`).join(""),
      resolveDir: fileURLToPath(new URL("../web", import.meta.url)),
    },
    // What web/preferences.ts reads when it loads.
    banner: {
      js: `const navigator = { language: "en" }, localStorage = { getItem() {}, setItem() {} }, matchMedia = () => ({}),
        document = { documentElement: { setAttribute() {} } };`,
    },
    bundle: true,
    format: "esm",
    write: false,
  });
  return import(`data:text/javascript,${encodeURIComponent(outputFiles[0].text)}`);
}
