#![allow(clippy::unwrap_used)]
use super::*;

fn published(name: &str) -> Loads {
    let path = holdfast_base::testing::data_path(&format!("eplb/loads_{name}.csv"));
    Loads::parse(&std::fs::read(path).unwrap()).unwrap()
}

fn flat(gpus: usize, redundant: usize) -> Topology {
    Topology {
        gpus,
        redundant,
        nodes: 1,
        groups: 1,
    }
}

/// Computes the balance from the map alone, and requires a copy of every expert.
fn balance(plan: &Plan, loads: &Loads) -> f64 {
    let of_layer = |(row, loads): (&Vec<u32>, &Vec<f64>)| {
        let mut copies = vec![0.0; loads.len()];
        row.iter().for_each(|expert| copies[*expert as usize] += 1.0);
        assert!(!copies.contains(&0.0) && row.len() == loads.len() + plan.redundant);
        let of_gpu = |slots: &[u32]| {
            slots
                .iter()
                .map(|expert| loads[*expert as usize] / copies[*expert as usize])
                .sum()
        };
        loads.iter().sum::<f64>() / plan.gpus as f64 / row.chunks(row.len() / plan.gpus).map(of_gpu).fold(0.0, f64::max)
    };
    let mean = plan
        .physical_to_logical_map
        .iter()
        .zip(&loads.0)
        .map(of_layer)
        .sum::<f64>()
        / loads.layers() as f64;
    assert!((mean - plan.balance).abs() < 1e-9);
    mean
}

#[holdfast_test_macros::needs_data]
#[test]
fn plans_are_as_balanced_as_eplbs() {
    let path = holdfast_base::testing::data_path("eplb/eplb_results.csv");
    let mut loads_by_name = std::collections::BTreeMap::new();
    for row in csv::Reader::from_path(path).unwrap().records().map(Result::unwrap) {
        let loads = loads_by_name
            .entry(format!("{}_zipf{}", &row[0], &row[4]))
            .or_insert_with_key(|name| published(name));
        // Columns: 0 model, 4 Zipf exponent, 10 EPLB's policy (hierarchical or not), 11 EPLB's balance.
        let [gpus, nodes, redundant] = [5, 6, 8].map(|at| row[at].parse().unwrap());
        let groups = if &row[10] == "hier" { 8 } else { 1 };
        let plan = Plan::new(
            loads,
            Topology {
                gpus,
                redundant,
                nodes,
                groups,
            },
        )
        .unwrap();
        assert!(
            balance(&plan, loads) > row[11].parse::<f64>().unwrap() - 0.000_1,
            "{}: {row:?}",
            plan.balance
        );
    }
}

#[holdfast_test_macros::needs_data]
#[test]
fn replanning_after_load_drift_moves_few_slots() {
    let loads = published("glm5_zipf0.9");
    // Simulate drift by mixing in 10 % of the next layer's loads.
    let mix = |(ours, other): (&Vec<f64>, &Vec<f64>)| {
        ours.iter()
            .zip(other)
            .map(|(ours, other)| 0.9 * ours + 0.1 * other)
            .collect()
    };
    let drifted = Loads(loads.0.iter().zip(loads.0.iter().cycle().skip(1)).map(mix).collect());
    let before = Plan::new(&loads, flat(64, 64)).unwrap();
    let after = before.adapt(&drifted, flat(64, 64), &[], 0.95).unwrap();
    let pairs = before
        .physical_to_logical_map
        .concat()
        .into_iter()
        .zip(after.physical_to_logical_map.concat());
    let moved = pairs.filter(|(before, after)| before != after).count() as f64 / (75.0 * 320.0);
    println!("balance {}, moved {moved}", after.balance);
    assert!(balance(&after, &drifted) >= 0.95 && moved <= 0.16 && after.moved == Some(moved));
}

#[test]
fn the_experts_of_a_lost_gpu_take_redundant_slots() {
    let loads = Loads(vec![(1..=16).map(|rank| 1_000.0 / f64::from(rank)).collect()]);
    let before = Plan::new(&loads, flat(8, 8)).unwrap();
    assert_eq!(before.adapt(&loads, flat(8, 8), &[], 0.9).unwrap().moved, Some(0.0));
    for lost in 0..8 {
        let after = before.adapt(&loads, flat(7, 5), &[lost], 0.8).unwrap();
        assert!(balance(&after, &loads) >= 0.8 && after.moved < Some(0.4), "{after:?}");
    }
    assert!(before.adapt(&loads, flat(7, 5), &[8], 0.9).is_err());
    assert!(
        Plan::new(&loads, flat(7, 0))
            .unwrap_err()
            .ends_with("try --redundant 5")
    );
}

#[test]
fn sglang_gets_rows_for_dense_layers() {
    let plan = Plan::new(&Loads(vec![vec![9.0, 1.0]]), flat(3, 1)).unwrap();
    assert_eq!(
        plan.for_sglang(1).to_string(),
        r#"{"physical_to_logical_map":[[0,1,0],[0,0,1]]}"#
    );
}

#[test]
fn loads_are_read_as_tools_write_them() {
    for text in [
        "5,0,2.5\n1,1,1e3",
        "\u{feff}5;0;2.5\r\n\r\n1;1;1000;\r\n",
        "Routing counts\nlayer\te0\te1\te2\n3\t5\t0\t2.5\n4\t1\t1\t1000\n",
        ",0,1,2\n0,5,0,2.5\n1,1,1,1000\n",
        "0,1,2\n5, 0, 2.5\n1, 1, 1000\n",
        "5;0;2,5\n1;1;1.000\n",
        "5,0,2.5\n1,1,\"1,000\"\n",
        "5,0,2.5\n1,1,1\u{202f}000\n",
        "layer,0,1,2,Total\n0,5,0,2.5,7.5\n1,1,1,1000,1002\nTotal,6,1,1002.5,1009.5\n",
    ] {
        assert_eq!(
            Loads::parse(text.as_bytes()),
            Ok(Loads(vec![vec![5.0, 0.0, 2.5], vec![1.0, 1.0, 1e3]])),
            "{text}"
        );
    }
    let grouped = Loads::parse(b"\"1,200\",\"2,300\"\n50,60");
    assert_eq!(grouped, Ok(Loads(vec![vec![1_200.0, 2_300.0], vec![50.0, 60.0]])));
    assert_eq!(Loads::parse(b"0.125,1.250"), Ok(Loads(vec![vec![0.125, 1.25]])));
    // Invalid input, and the line that the error reports.
    for (text, line) in [
        ("layer,expert,tokens\n0,0,5\n0,1,7", 1),
        ("", 1),
        ("1,2\n1,2,3", 2),
        ("1,2\n\n1,-2", 3),
        ("1,NaN", 1),
        ("1,x,3\n1,2,3", 1),
    ] {
        assert_eq!(Loads::parse(text.as_bytes()).unwrap_err().line, line, "{text}");
    }
}
