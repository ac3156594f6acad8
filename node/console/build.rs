//! Bundles `web/` with the packages of the lock file, and writes the table of files that `src/pages.rs` embeds.
//!
//! Everything is written below `OUT_DIR`. A failure is a warning, or an error with `HOLDFAST_REQUIRE_CONSOLE=1`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

const REQUIRE: &str = "HOLDFAST_REQUIRE_CONSOLE";
const MANIFESTS: [&str; 2] = ["package.json", "package-lock.json"];

fn main() -> io::Result<()> {
    for input in MANIFESTS.into_iter().chain(["bundle.mjs", "tsconfig.json", "web"]) {
        println!("cargo::rerun-if-changed={input}");
    }
    println!("cargo::rerun-if-env-changed={REQUIRE}");
    let source = env::current_dir()?;
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);
    let bundle = match install(&source, &out).and_then(|()| bundle(&source, &out)) {
        Ok(bundle) => format!("Some({bundle})"),
        Err(error) => {
            let is_required = env::var(REQUIRE).is_ok_and(|value| !matches!(value.as_str(), "" | "0" | "false"));
            let level = if is_required { "error" } else { "warning" };
            let advice =
                format!("The web console is not built. It needs Node.js 26 and npm; then build with {REQUIRE}=1.");
            for line in format!("{error}\n{advice}").lines().filter(|line| !line.is_empty()) {
                println!("cargo::{level}={line}");
            }
            "None".to_owned()
        }
    };
    fs::write(out.join("bundle.rs"), bundle)
}

/// Installs the locked packages, unless an earlier build has.
fn install(source: &Path, out: &Path) -> io::Result<()> {
    let mut wanted = Vec::new();
    for name in MANIFESTS {
        let bytes = fs::read(source.join(name))?;
        fs::write(out.join(name), &bytes)?;
        wanted.extend(bytes);
    }
    // Inside node_modules, which npm empties first: an interrupted install leaves no stamp.
    let stamp = out.join("node_modules/.installed");
    if fs::read(&stamp).is_ok_and(|installed| installed == wanted) {
        return Ok(());
    }
    // esbuild's binary is an optional dependency. Without a network, npm's default retries take minutes.
    let flags = "ci --omit=dev --include=optional --ignore-scripts --no-audit --no-fund --prefer-offline \
                 --fetch-retries=1 --fetch-retry-mintimeout=1000";
    run(Command::new("npm").args(flags.split(' ')).current_dir(out))?;
    fs::write(stamp, wanted)
}

/// Runs the bundler, and returns a `Bundle` as Rust source.
fn bundle(source: &Path, out: &Path) -> io::Result<String> {
    let dist = out.join("dist");
    run(Command::new("node")
        .arg(source.join("bundle.mjs"))
        .arg(&dist)
        .current_dir(out))?;
    let mut assets = String::new();
    for path in entries(&dist.join("assets"))? {
        let (name, gzip) = (file_name(&path), path.with_added_extension("gz"));
        let mut encoder = GzEncoder::new(fs::File::create(&gzip)?, Compression::best());
        encoder.write_all(&fs::read(&path)?)?;
        encoder.finish()?;
        assets +=
            &format!("Asset {{ name: {name:?}, plain: include_bytes!({path:?}), gzip: include_bytes!({gzip:?}) }},");
    }
    let (page, notices) = (dist.join("index.html"), dist.join("licenses.txt"));
    fs::write(&notices, licenses(&out.join("node_modules"))?)?;
    Ok(format!(
        "Bundle {{ page: include_str!({page:?}), licenses: include_str!({notices:?}), assets: &[{assets}] }}"
    ))
}

/// Collects the licence text of every package in a directory, except the bundler's.
fn licenses(directory: &Path) -> io::Result<String> {
    let mut text = String::new();
    for package in entries(directory)? {
        let name = file_name(&package);
        // npm leaves empty scope directories for the packages that it omits.
        if name.starts_with('.') || name.trim_start_matches('@') == "esbuild" {
            continue;
        }
        if name.starts_with('@') {
            text += &licenses(&package)?;
            continue;
        }
        let path = package.to_string_lossy();
        let name = path.rsplit("node_modules/").next().unwrap_or(&name);
        let is_license = |file: &PathBuf| file_name(file).to_lowercase().starts_with("licen");
        let file = entries(&package)?.into_iter().find(is_license);
        let file = file.ok_or_else(|| io::Error::other(format!("package {name} has no licence file")))?;
        text += &format!("== {name} ==\n\n{}\n\n", fs::read_to_string(file)?.trim());
    }
    Ok(text)
}

fn run(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let printed = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{program} failed ({}):\n{printed}",
        output.status
    )))
}

/// Lists a directory in order, so that builds are reproducible.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(directory)?
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
