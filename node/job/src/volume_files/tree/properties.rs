//! Random copies into a snapshot, compared with a plain map of paths.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

fn path() -> impl Strategy<Value = String> {
    prop::collection::vec(select(&["a", "a-", "b"][..]), 1..4).prop_map(|names| format!("work/{}", names.join("/")))
}

fn row() -> impl Strategy<Value = Row> {
    let target = select(&["/", "../..", "a", "/tmp/../..", "b/a", "/workspace/a"][..]);
    let content = prop_oneof![
        3 => any::<u32>().prop_map(|bytes| Content::File(bytes.into(), Vec::new())),
        1 => Just(Content::Directory),
        1 => target.prop_map(|target| Content::Symlink(target.into())),
    ];
    (path(), content).prop_map(|(path, content)| Row::new(path, content, 0o755))
}

/// A snapshot in which the files that `links` picks are further names of its first file.
fn snapshot() -> impl Strategy<Value = Vec<Row>> {
    (prop::collection::vec(row(), 0..12), any::<u64>()).prop_map(|(rows, links)| {
        let mut merge = Merge::new(&[]);
        for row in rows {
            // A conflicting row is left out.
            let _ = merge.add(row, &mut Cost::default());
        }
        let mut rows = merge.finish();
        let mut files = rows.iter_mut().filter(|row| matches!(row.content, Content::File(..)));
        let first = files.next().map(|row| row.path.clone()).unwrap_or_default();
        for (_, row) in files.enumerate().filter(|(at, _)| links >> at & 1 == 1) {
            row.content = Content::HardLink(first.clone());
        }
        rows
    })
}

/// What a reader finds at each path.
fn contents(rows: &[Row]) -> BTreeMap<PathBuf, Content> {
    let read = |row: &Row| match &row.content {
        Content::HardLink(original) => snapshot::find(rows, original).unwrap().content.clone(),
        content => content.clone(),
    };
    rows.iter()
        .map(|row| (path_of(&row.path).to_owned(), read(row)))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_copy_changes_what_it_names_and_counts_what_it_adds(old in snapshot(), copied in prop::collection::vec(row(), 0..12)) {
        let (mut merge, mut cost, mut model) = (Merge::new(&old), snapshot::cost_of(&old), contents(&old));
        for row in copied {
            let path = path_of(&row.path).to_owned();
            let parents = path.ancestors().skip(1).filter(|parent| *parent != Path::new(""));
            let is_directory = |path: &Path| model.get(path).map(|content| *content == Content::Directory);
            let conflicts = parents.clone().any(|parent| is_directory(parent) == Some(false))
                || is_directory(&path) == Some(row.content != Content::Directory);
            let mut counted = cost;
            prop_assert_eq!(merge.add(row.clone(), &mut counted).is_err(), conflicts);
            if !conflicts {
                model.extend(parents.map(|parent| (parent.to_owned(), Content::Directory)));
                model.insert(path.clone(), row.content);
                cost = counted;
            }
        }
        let rows = merge.finish();
        prop_assert!(snapshot::validate(&rows).is_ok() && rows.iter().all(is_restorable));
        prop_assert_eq!(cost.entries, rows.len() as u64);
        prop_assert_eq!(contents(&rows), model);
    }

    #[test]
    fn no_path_or_symlink_leads_out_of_a_volume(
        rows in snapshot(),
        names in prop::collection::vec(select(&["a", "b", "..", ".", "", "~", "tmp", "workspace"][..]), 1..6),
        layout in select(&[Layout::Volume, Layout::Workspace { has_image: false }, Layout::Workspace { has_image: true }][..]),
    ) {
        let path = names.join("/");
        let found = [layout.source(&rows, &path), layout.destination(&rows, &path).map(|(stored, _)| stored)];
        for stored in found.into_iter().flatten() {
            prop_assert!(stored.iter().all(|name| name != ".."), "{stored:?}");
            let tops = if layout == Layout::Volume { &[WORK][..] } else { &[WORK, TMP, LAYER] };
            prop_assert!(tops.iter().any(|top| stored.starts_with(top)), "{stored:?}");
        }
    }
}
