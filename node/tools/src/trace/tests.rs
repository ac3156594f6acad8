use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

const NODES: &str =
    "sn,cpu_milli,memory_mib,gpu,model\nn1,64000,262144,8,A100\nn2,32000,131072,2,RTX4090\nn3,8000,1024,0,\n";
const PODS: &str =
    "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\np1,4000,16384,1,1000,A100|RTX4090\np2,2000,8192,1,250,\n";

fn read(nodes: &str, pods: &str) -> Result<(Inventory, Trace), TableError> {
    let directory = tempfile::tempdir().unwrap();
    let [nodes, pods] = [("nodes.csv", nodes), ("pods.csv", pods)].map(|(name, text)| {
        std::fs::write(directory.path().join(name), text).unwrap();
        directory.path().join(name)
    });
    let mut inventory = Inventory::read(&nodes)?;
    let trace = Trace::read(&pods, &mut inventory)?;
    Ok((inventory, trace))
}

#[test]
fn requests_may_spell_models_differently_and_absent_ones_are_listed() {
    let (inventory, trace) = read(NODES, &PODS.replace("A100|RTX4090", "a100-80gb | GeForce RTX 4090")).unwrap();
    assert_eq!(
        (trace.requests[0].models.0, inventory.absent_models().count()),
        (0b11, 0)
    );
    let (inventory, trace) = read(NODES, &PODS.replace("A100|", "A100-40GB|")).unwrap();
    assert_eq!(trace.requests[0].models.0, 0b110);
    assert_eq!(inventory.absent_models().collect::<Vec<_>>(), ["A100-40GB"]);
}

#[test]
fn errors_count_the_lines_of_a_title() {
    for (invalid, message) in [
        (NODES.replace("32000", "many"), "nodes.csv:5:4: cpu_milli is `many`"),
        (NODES.replace(",gpu,", ",gpus,"), "nodes.csv:3:1: no column gpu;"),
    ] {
        let error = read(&format!("Nodes\n\n{invalid}").replace('\n', "\r"), PODS)
            .unwrap_err()
            .to_string();
        assert!(error.contains(message), "{error}");
    }
}

/// Generates export variants of a table: BOM, title lines, delimiter, quoting, blank rows, line ends and letter case.
fn exported_csv(table: &'static str) -> impl Strategy<Value = String> {
    let starts = select(&[
        "",
        "\u{feff}",
        "\n\n",
        "sep=;\n",
        "\u{feff}\"GPU pool, May\",,\n,,\n",
        "机房; 北京\n\n",
    ]);
    let (delimiters, quotes) = (select(&[",", ";", "\t"]), select(&["", "\"", " "]));
    let (gaps, ends) = (select(&["\n", "\n\n", "\n,,\n", ",\n"]), select(&["\n", "\r\n", "\r"]));
    (starts, delimiters, quotes, gaps, ends, any::<bool>()).prop_map(
        move |(start, delimiter, quote, gap, end, upper)| {
            let row = |line: &str| format!("{quote}{}{quote}{gap}", line.replace(',', &format!("{quote},{quote}")));
            let rows = table.lines().map(row).collect::<String>().replace(',', delimiter);
            let rows = if upper {
                rows.to_uppercase()
            } else {
                rows.to_lowercase()
            };
            format!("{start}{rows}").replace('\n', end)
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn tables_read_the_same_however_they_were_saved(nodes in exported_csv(NODES), pods in exported_csv(PODS)) {
        let numbers = |(inventory, trace): (Inventory, Trace)| {
            let nodes = inventory.nodes.iter().map(|node| (node.kind(), node.cpu_milli, node.memory_mib));
            (nodes.collect::<Vec<_>>(), trace)
        };
        prop_assert_eq!(numbers(read(&nodes, &pods).unwrap()), numbers(read(NODES, PODS).unwrap()));
    }

    #[test]
    fn any_text_gives_a_table_or_an_error_within_the_file(text in "(sn,gpu,model|[\"',;\t\r\n 1é\u{feff}]){0,30}") {
        if let Err(TableError::Wrong { line, .. }) = read(&text, PODS) {
            prop_assert!(line <= text.matches(['\r', '\n']).count() + 2);
        }
    }
}
