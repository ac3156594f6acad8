//! The job files of `deploy/recipes`, built in.

use crate::wire::recipe::Recipe;

macro_rules! files {
    ($($name:literal),*) => {
        /// Each file's name and text. A recipe is the files that share a stem.
        pub const FILES: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../../deploy/recipes/", $name)))),*];
    };
}

files!(
    "cpu_engine.py",
    "cpu_engine.toml",
    "finetune.py",
    "finetune.toml",
    "fpga.toml",
    "lammps.in",
    "lammps.toml",
    "ray_cluster.py",
    "ray_cluster.toml",
    "vllm.toml"
);

/// Returns all recipes.
pub fn all() -> Vec<Recipe> {
    let parse = |(file, text): &(&str, &str)| {
        Some(Recipe {
            name: file.strip_suffix(".toml")?.to_owned(),
            summary: text.lines().next()?.trim_start_matches("# ").to_owned(),
            options: toml::from_str(text).expect("a test parses every recipe"),
        })
    };
    FILES.iter().filter_map(parse).collect()
}
