// @ts-check
// usage: node bundle.mjs OUT   Writes OUT/index.html and OUT/assets/*, whose names change with their content.
// Packages are looked up from the working directory, so that a build installs nothing into the source tree.
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { basename, join, resolve } from "node:path";

/** @type {typeof import("esbuild")} */
const esbuild = createRequire(resolve("package.json"))("esbuild");
const web = join(import.meta.dirname, "web");
const out = resolve(process.argv[2] ?? "dist");

rmSync(join(out, "assets"), { recursive: true, force: true });
const { metafile } = await esbuild.build({
  entryPoints: [join(web, "main.tsx"), join(web, "icon.svg")],
  outdir: join(out, "assets"),
  entryNames: "[name]-[hash]",
  loader: { ".svg": "copy" },
  nodePaths: [resolve("node_modules")],
  bundle: true,
  splitting: true,
  format: "esm",
  target: "es2022",
  charset: "utf8",
  minify: true,
  metafile: true,
  logLevel: "warning",
});
const names = Object.keys(metafile.outputs).map((path) => basename(path));
const page = readFileSync(join(web, "index.html"), "utf8").replace(
  /assets\/(\w+)(\.\w+)/g,
  (_, stem, type) => `assets/${names.find((name) => name.startsWith(`${stem}-`) && name.endsWith(type))}`,
);
writeFileSync(join(out, "index.html"), page);
