//! Tests workload classes. Also checks the GPU catalog against the model name parser and the driver's product list,
//! which proto cannot import.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_base::gpus::model;
use holdfast_proto::id::Name;

use super::*;

fn resolved(typed: &str, present: &[&str]) -> String {
    let present: Vec<Name> = present.iter().map(|name| name.parse().unwrap()).collect();
    resolve(&model(typed).unwrap(), &present).to_string()
}

#[test]
fn every_spelling_in_the_catalog_resolves_to_its_model() {
    for known in MODELS {
        for spelling in [known.name, known.driver_name].iter().chain(known.aliases) {
            assert_eq!(resolved(spelling, &[]), known.name, "{spelling}");
        }
    }
}

#[test]
fn a_typed_name_resolves_to_the_model_that_the_nodes_report() {
    // The user's input, the models present in the cluster, and the resolved model.
    for (typed, present, expected) in [
        ("RTX 4090", &["rtx4090", "rtx4090-48gb"][..], "rtx4090"),
        ("RTX 4090 48GB", &["rtx4090", "rtx4090-48gb"], "rtx4090-48gb"),
        ("A100-80GB", &["a100-40gb"], "a100"),
        ("A100-80GB:1g.10gb", &[], "a100-1g-10gb"),
        ("H100 PCIe:1g.10gb+me", &[], "h100-pcie-1g-10gb-me"),
        ("NVIDIA GeForce RTX 4070 Ti", &[], "rtx4070-ti"),
        ("4070Ti", &["rtx4070", "rtx4070-ti"], "rtx4070-ti"),
        ("4090", &["4090", "rtx4090"], "4090"),
        ("RTX 4090", &["4090"], "4090"),
        ("U 250", &["u250"], "u250"),
        ("u250", &["u-250", "u2-50"], "u250"),
        ("a100-mig", &["a100"], "a100-mig"),
        ("RTX RTX A5000", &[], "a5000"),
        ("NVIDIA RTX PRO 6000", &[], "rtx-pro-6000"),
        ("gpu-x", &[], "gpu-x"),
        ("h1000", &["h100"], "h1000"),
    ] {
        assert_eq!(resolved(typed, present), expected, "{typed}");
    }
}

#[holdfast_test_macros::needs_data]
#[test]
fn the_drivers_products_share_a_model_only_if_they_are_the_same_gpu() {
    let data = holdfast_base::testing::data_path("hardware/names/product-names.tsv");
    let table = std::fs::read_to_string(data).unwrap();
    let mut products = BTreeMap::<Name, BTreeSet<String>>::new();
    for (product, _) in table.lines().skip(1).map(|row| row.split_once('\t').unwrap()) {
        products.entry(model_of(product, 0)).or_default().insert(plain(product));
    }
    assert!(products.len() > 200, "{products:?}");
    products.retain(|_, products| products.len() > 1);
    let shared: Vec<&str> = products.keys().map(Name::as_str).collect();
    // Board numbers, sizes of Grace CPU memory, and a bare "H100", which only its memory distinguishes.
    assert_eq!(shared, ["a100", "a100-40gb", "gh200", "h100"]);
}

#[test]
fn workload_classes_prefer_the_cheapest_suitable_models() {
    let preferred = |class: WorkClass| class.preferred().pop().unwrap().0;
    let best = [WorkClass::Training, WorkClass::Inference, WorkClass::Graphics].map(preferred);
    assert_eq!(best.map(|name| name.to_string()), ["a100-40gb", "t4", "rtx3090"]);
}

#[test]
fn lists_made_from_the_catalog_fit_in_a_request() {
    assert!(fast_enough(&[], 1).unwrap().len() <= holdfast_proto::limits::REQUEST_MODELS_MAX);
    for class in [WorkClass::Training, WorkClass::Inference, WorkClass::Graphics] {
        assert!(class.preferred().len() <= holdfast_proto::condition::PREFERRED_MAX);
    }
}
