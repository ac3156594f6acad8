//! Style checks that the compiler does not make: allowed imports, banned calls and file length. A failure names the
//! file, the line and the rule.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

struct Source {
    path: String,
    text: String,
}

impl Source {
    fn is_test(&self) -> bool {
        self.path.contains("tests") || self.path.ends_with("/testing.rs")
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the crate is inside the workspace")
        .to_owned()
}

fn sources(dir: &str) -> Vec<Source> {
    let mut found = Vec::new();
    let mut dirs = vec![root().join(dir)];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                let path = path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
                found.push(Source { path, text });
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(!found.is_empty(), "no sources in {dir}");
    found
}

/// The files under `src` of every crate in or below `dir`.
fn crate_sources(dir: &str) -> impl Iterator<Item = Source> {
    sources(dir).into_iter().filter(|source| source.path.contains("/src/"))
}

/// The production code of a file: everything before its test module.
fn production_code(source: &Source) -> &str {
    source
        .text
        .split("\n#[cfg(test)]\nmod tests")
        .next()
        .unwrap_or(&source.text)
}

fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines()
        .enumerate()
        .map(|(at, line)| (at + 1, line))
        .filter(|(_, line)| !line.trim_start().starts_with("//"))
}

fn ban(dir: &str, words: &[&str], except: &[&str], why: &str, violations: &mut Vec<String>) {
    for source in crate_sources(dir) {
        if except.iter().any(|allowed| source.path.starts_with(allowed)) {
            continue;
        }
        for (at, line) in code_lines(production_code(&source)) {
            for word in words {
                // `RT::Instant` is the clock of the runtime that the caller chose.
                if line.contains(word) && !line.contains("RT::Instant") {
                    violations.push(format!("{}:{at}: `{word}`: {why}", source.path));
                }
            }
        }
    }
}

fn assert_clean(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

/// The names that follow `prefix`, as in `crate::a::b` or `crate::{a, b}`. Hidden re-exports of released paths do not count.
fn imported(source: &Source, prefix: &str) -> Vec<String> {
    let code: String = code_lines(production_code(source))
        .flat_map(|(_, line)| [line, " "])
        .collect();
    let code = code
        .replace("#[doc(hidden)] pub use crate::", "")
        .replace("$crate::", "");
    let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';
    let mut names = Vec::new();
    for path in code.split(prefix).skip(1) {
        match path.strip_prefix('{') {
            Some(group) => names.extend(group.split(';').next().unwrap().split(is_separator)),
            None => names.extend(path.split(is_separator).next()),
        }
    }
    names.into_iter().map(str::to_owned).collect()
}

/// Cargo forbids cycles between crates; this forbids them between the top-level modules of one crate.
#[test]
fn top_level_modules_form_no_cycle() {
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let all = ["proto", "storage", "node", "chaos"]
        .into_iter()
        .flat_map(crate_sources);
    for source in all.filter(|source| !source.is_test()) {
        let (package, file) = source.path.split_once("/src/").unwrap();
        let module = file.split(['/', '.']).next().unwrap();
        let mut names = imported(&source, "crate::");
        if !file.contains('/') {
            names.extend(imported(&source, "super::"));
        }
        let others = names
            .iter()
            .filter(|name| *name != module)
            .map(|name| format!("{package}::{name}"));
        imports
            .entry(format!("{package}::{module}"))
            .or_default()
            .extend(others);
    }
    assert!(imports["node/scheduler::plan"].contains("node/scheduler::gang"));
    // Remove modules that import nothing, or that nothing imports, until only cycles remain.
    loop {
        let before = imports.clone();
        imports.retain(|module, others| {
            others.retain(|other| before.contains_key(other));
            !others.is_empty() && before.values().any(|others| others.contains(module))
        });
        if imports == before {
            break;
        }
    }
    assert!(imports.is_empty(), "import cycles: {imports:#?}");
}

/// The crates that `package` depends on, directly or transitively, without dev-dependencies.
fn dependencies(package: &str) -> BTreeSet<String> {
    let output = std::process::Command::new(env!("CARGO"))
        .args([
            "tree",
            "--frozen",
            "--edges=no-dev",
            "--prefix=none",
            "--package",
            package,
        ])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines()
        .filter_map(|line| line.split(' ').next())
        .map(str::to_owned)
        .collect()
}

#[test]
fn jobs_do_not_depend_on_the_http_api_nor_the_scheduler_on_nvml() {
    for (package, forbidden) in [
        ("holdfast-job", "holdfast-api"),
        ("holdfast-scheduler", "holdfast-device"),
        ("holdfast-scheduler", "nvml-wrapper"),
    ] {
        let found = dependencies(package);
        assert!(found.contains("holdfast-proto"), "{package}: {found:?}");
        assert!(
            !found.contains(forbidden),
            "{package} depends on {forbidden}; see `cargo tree -p {package} -i {forbidden}`"
        );
    }
}

#[test]
fn the_client_needs_nothing_of_the_daemon() {
    let mut found = dependencies("holdfast-cli");
    found.retain(|name| name.starts_with("holdfast-"));
    let allowed = [
        "base", "cli", "client", "commit", "model", "net", "proto", "proxy", "slurm",
    ];
    assert_eq!(found, allowed.map(|name| format!("holdfast-{name}")).into());
}

#[test]
fn state_machine_is_pure() {
    let mut violations = Vec::new();
    let words = [
        "std::time",
        "SystemTime",
        "Instant",
        "HashMap",
        "HashSet",
        "f32",
        "f64",
        "rand::",
        "getrandom",
        "tokio",
        "openraft",
        "sled",
        "std::fs",
        "std::net",
        "std::thread",
        "std::env",
    ];
    let why = "the state machine must be a pure function of the log";
    ban("storage/src/machine", &words, &[], why, &mut violations);
    let proto = [
        "std::time",
        "SystemTime",
        "HashMap",
        "std::fs",
        "std::net",
        "std::thread",
        "std::env",
        "tokio",
    ];
    ban(
        "proto/src",
        &proto,
        &[],
        "proto must not use IO or clocks",
        &mut violations,
    );
    assert_clean(&violations);
}

#[test]
fn clocks_and_randomness_are_injected() {
    let mut violations = Vec::new();
    let why = "read it through node/base/src/env.rs";
    ban(
        "node",
        &["SystemTime::now", "Instant::now", "getrandom::"],
        &["node/base/src/env.rs"],
        why,
        &mut violations,
    );
    ban(
        "storage/src",
        &["SystemTime::now", "Instant::now", "getrandom::"],
        &[],
        why,
        &mut violations,
    );
    assert_clean(&violations);
}

#[test]
fn the_daemon_starts_tools_through_their_table() {
    let mut violations = Vec::new();
    let why = "add the program to node/base/src/tool.rs, so that `doctor` checks it";
    // `mpi` runs inside a workload, and the others outside the daemon.
    let outside = [
        "node/job/src/mpi.rs",
        "node/cli/",
        "node/commit",
        "node/src/cli/daemon.rs",
        "node/src/boot/storage/tests",
        "node/tools",
    ];
    let names: Vec<_> = ('a'..='z').map(|first| format!("Command::new(\"{first}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    ban("node", &names, &outside, why, &mut violations);
    // These start `holdfast` itself, a user's program, or a path that `Tool::find` returned.
    let by_path = [
        "node/base/src/tool.rs",
        "node/control/src/check/process.rs",
        "node/control/src/maintenance.rs",
        "node/device/src/nvml/child.rs",
        "node/executor/src/cgroup/delegation.rs",
        "node/executor/src/enter.rs",
        "node/executor/src/isolation.rs",
        "node/executor/src/launch.rs",
        "node/executor/src/supervisor/container",
        "node/executor/src/supervisor/guard.rs",
        "node/job/src/confine.rs",
        "node/job/src/oci/tools.rs",
        "node/job/src/tool.rs",
        "node/slurm/src/agent/",
        "node/src/doctor/framework.rs",
    ];
    let calls = [" Command::new(", "(Command::new(", "::Command::new("];
    ban("node", &calls, &[&outside[..], &by_path].concat(), why, &mut violations);
    assert_clean(&violations);
}

#[test]
fn third_party_crates_stay_behind_their_adapters() {
    let mut violations = Vec::new();
    let openraft = [
        "storage/src/types.rs",
        "storage/src/raft_log",
        "storage/src/adapter",
        "storage/src/snapshot",
        "storage/src/source",
    ];
    ban(
        "storage/src",
        &["openraft::"],
        &openraft,
        "openraft stays behind the adapter",
        &mut violations,
    );
    ban(
        "storage/src",
        &["sled::"],
        &["storage/src/index"],
        "sled holds only what can be rebuilt",
        &mut violations,
    );
    ban(
        "node",
        &["openraft::"],
        &["node/consensus", "node/control", "node/src/boot"],
        "openraft stays behind consensus",
        &mut violations,
    );
    ban(
        "node",
        &["quinn::"],
        &["node/net", "node/transfer"],
        "quinn stays behind the transport",
        &mut violations,
    );
    assert_clean(&violations);
}

#[test]
fn no_unfinished_code_or_vague_file_names() {
    let mut violations = Vec::new();
    for dir in ["proto", "storage", "node", "chaos"] {
        for source in sources(dir) {
            if source.path.ends_with("tidy.rs") {
                continue;
            }
            for (at, line) in source.text.lines().enumerate() {
                for word in ["todo!(", "unimplemented!(", "FIXME", "TODO", "#[ignore"] {
                    // A missing data set is the only reason to ignore a test.
                    let is_needs_data_macro = word == "#[ignore" && source.path == "chaos/macros/src/lib.rs";
                    if line.contains(word) && !is_needs_data_macro {
                        violations.push(format!("{}:{}: `{word}`", source.path, at + 1));
                    }
                }
            }
            let name = source.path.rsplit('/').next().unwrap_or_default();
            for vague in ["manager", "handler", "helper", "util", "common", "misc"] {
                if name.contains(vague) {
                    violations.push(format!("{}: `{vague}` is too vague for a file name", source.path));
                }
            }
            if name == "mod.rs" {
                violations.push(format!("{}: use foo.rs beside foo/", source.path));
            }
        }
    }
    assert_clean(&violations);
}

#[test]
fn every_production_file_has_a_module_comment() {
    let mut violations = Vec::new();
    for dir in ["proto/src", "storage/src", "node", "chaos/src", "chaos/simulator/src"] {
        for source in crate_sources(dir) {
            if !source.is_test() && !source.text.starts_with("//!") {
                violations.push(format!("{}: opens without //!", source.path));
            }
        }
    }
    assert_clean(&violations);
}

#[test]
fn files_stay_within_the_line_limit() {
    const LINES_MAX: usize = 600;
    let mut violations = Vec::new();
    for dir in ["storage/src", "node", "chaos/src", "chaos/simulator/src"] {
        for source in crate_sources(dir) {
            let lines = production_code(&source).lines().count();
            if lines > LINES_MAX && !source.is_test() {
                violations.push(format!(
                    "{}: {lines} lines, {LINES_MAX} at most without its tests",
                    source.path
                ));
            }
        }
    }
    assert_clean(&violations);
}
