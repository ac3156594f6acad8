use super::*;
use crate::options::parse;

/// Four nodes with eight H100s and two with four A100s, each with 64 cores and 512 GiB, of which an eighth is spare.
fn site() -> SlurmSite {
    let node = |at: usize| {
        let gpus = if at < 4 {
            serde_json::json!({ "h100": 8 })
        } else {
            serde_json::json!({ "a100-80gb": 4 })
        };
        serde_json::json!({
            "name": format!("n{at}"), "state": "idle", "gpus": gpus, "cpu_milli": 64_000, "memory_mib": 524_288,
            "spare_cpu_milli": 8_000, "spare_memory_mib": 65_536,
        })
    };
    let nodes = Vec::from_iter((0..6).map(node));
    serde_json::from_value(
        serde_json::json!({ "aliases": { "big": ["h100"] }, "nodes": nodes, "is_trusted": true, "roots": [] }),
    )
    .unwrap()
}

fn fit(line: &str) -> Result<Request, Error> {
    Request::fit(&parse("sbatch", line).unwrap().0, &site())
}

#[test]
fn options_become_nodes_tasks_and_gpus() {
    for (line, tasks, gpus, models) in [
        ("", "1", 0, ""),
        ("-N2 --ntasks-per-node=8 --gres=gpu:8", "8(x2)", 8, ""),
        ("-N2 -n3 -p big --gres=gpu", "2,1", 1, "h100"),
        ("--gpus=a100:8", "1(x2)", 4, "a100-80gb"),
        ("-n16 --gpus-per-task=1", "8(x2)", 8, ""),
        ("-n20", "7(x2),6", 0, ""),
        ("-N3 --exclusive", "1(x3)", 8, ""),
        ("-N5 --exclusive", "1(x5)", 4, ""),
        ("-N4 -n2", "1(x2)", 0, ""),
        ("-G4 --ntasks-per-gpu=2 -C a100|v100", "8", 4, "a100-80gb"),
        ("-w n[1-2] --gpus-per-node=H100:2", "1(x2)", 2, "h100"),
    ] {
        let request = fit(line).unwrap();
        let names = Vec::from_iter(request.selection.models.iter().map(Name::as_str)).join(",");
        assert_eq!(
            (&*units::format_counts(&request.tasks), request.gpus_per_node, &*names),
            (tasks, gpus, models),
            "{line}"
        );
    }
}

#[test]
fn limits_are_explicit_or_the_gpus_share() {
    for (line, cpu_milli, memory_mib) in [
        ("--gres=gpu:1", None, None),
        ("--gres=gpu:2 -n2 -c4 --mem-per-cpu=1G", Some(8_000), Some(8_192)),
        (
            "--gres=gpu:2 --cpus-per-gpu=3 --mem=9G --mem-per-gpu=1G",
            Some(6_000),
            Some(2_048),
        ),
        ("--exclusive -c4 --mem=0", None, None),
        ("-c2", Some(2_000), Some(4_096)),
        ("--mem=0", Some(1_000), Some(65_536)),
    ] {
        let request = fit(line).unwrap();
        assert_eq!(
            (request.cpu_milli, request.memory_mib),
            (cpu_milli, memory_mib),
            "{line}"
        );
    }
}

#[test]
fn what_cannot_run_is_rejected_with_the_reason() {
    for (line, text) in [
        ("-p nowhere", "the cluster has all, a100-80gb, h100, big"),
        ("-p big --gres=gpu:a100:1", "no GPU model matches"),
        ("--gres=gpu:9", "9 such GPUs"),
        ("-N7", "only 6 nodes"),
        ("-N2 -G3", "equal shares"),
        ("-c9", "without GPUs gets at most 8"),
        ("-N1 -n4 --ntasks-per-node=2", "--ntasks-per-node"),
        ("--gres=fpga:1", "--gres=fpga:1"),
        ("-m plane=2", "--distribution=plane=2"),
        ("-w gpu7", "gpu7"),
        ("-n4294967295", "--ntasks"),
    ] {
        let error = fit(line).unwrap_err();
        assert!(error.text.contains(text), "{line}: {}", error.text);
    }
}
