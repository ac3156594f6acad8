use super::*;

fn axis(name: &str, values: &str) -> MatrixAxis {
    MatrixAxis::new(
        name.to_owned(),
        values.split_terminator(',').map(str::to_owned).collect(),
    )
}

#[test]
fn slurms_forms_are_sorted_and_merged() {
    for (text, canonical, count) in [
        ("0-99%8", "0-99%8", 100),
        ("7", "7", 1),
        ("1,3,7", "1,3,7", 3),
        ("0-22:5", "0-20:5", 5),
        (" 7, 1 - 3 ,2, ", "1-3,7", 4),
        ("[001-010]%2", "1-10%2", 10),
        ("0-9:2,1-9:2", "0-9", 10),
        ("1-100000", "1-100000", 100_000),
        ("0-4294967295:4294967295", "0,4294967295", 2),
    ] {
        let spec = ArraySpec::parse(text, Vec::new()).unwrap();
        assert_eq!((&*spec.to_string(), spec.count()), (canonical, count));
        assert_eq!(spec.indexes_from(0).count(), count as usize);
    }
    let spec = ArraySpec::parse("0-20:5,22", Vec::new()).unwrap();
    assert_eq!(Vec::from_iter(spec.indexes_from(11)), [15, 20, 22]);
    assert!(spec.contains(10) && !spec.contains(21) && !spec.contains(23));
}

#[test]
fn bad_ranges_are_rejected() {
    for (texts, error) in [
        (&["", "9-0"][..], ArrayError::Empty),
        (
            &["%8", "0-9%0", "0-9%", "0-9:0", "-1", "a-b", "1,,2", "0..9"],
            ArrayError::Syntax,
        ),
        (&["0-100000", "0-4294967295", "0-99999999999"], ArrayError::TooLarge),
        (&["0-99999:2,0-99999:3"], ArrayError::TooComplex),
    ] {
        for text in texts {
            assert_eq!(ArraySpec::parse(text, Vec::new()), Err(error.clone()), "{text}");
        }
    }
}

#[test]
fn a_matrix_has_a_task_for_each_combination() {
    let matrix = vec![axis("LR", "1e-3,3e-4"), axis("SEED", "1,2,3")];
    let spec = ArraySpec::parse("%2", matrix.clone()).unwrap();
    let values = |index| Vec::from_iter(spec.variables(index).into_iter().map(|(_, value)| value)).join(" ");
    assert_eq!([0, 1, 5].map(values), ["1e-3 1", "1e-3 2", "3e-4 3"]);
    assert_eq!(ArraySpec::parse("0-5%2", matrix.clone()).as_ref(), Ok(&spec));
    assert_eq!(ArraySpec::parse("0-2", matrix), Err(ArrayError::Ambiguous));
    for bad in [
        axis("LR", "2"),
        axis("a-b", "1"),
        axis("B", ""),
        axis("HOLDFAST_LEASE", "1"),
    ] {
        let error = ArrayError::Axis(bad.name.clone());
        assert_eq!(ArraySpec::parse("", vec![axis("LR", "1"), bad]), Err(error));
    }
    let huge = (0..32).map(|number| axis(&format!("V{number}"), "1,2,3,4,5"));
    assert_eq!(ArraySpec::parse("", huge.collect()), Err(ArrayError::TooLarge));
}
