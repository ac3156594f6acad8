//! Random snapshots, whose few names make rows collide: a file below a symlink, a hard link to one, and so on.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use holdfast_base::share::Party;
use holdfast_checkpoint::listing::Listing;
use holdfast_checkpoint::snapshot::capture::Tree;
use holdfast_checkpoint::snapshot::{cost_of, validate};
use holdfast_proto::checkpoint::Chunk;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;
use crate::volume::{capture, index, reuse};

const BLOCK: u64 = 4_096;

fn path() -> impl Strategy<Value = String> {
    let name = prop_oneof![20 => select(&["a", "b", "secret"][..]), 1 => select(&["..", ".", ""][..])];
    let top = prop_oneof![30 => Just("work"), 1 => select(&["tmp", "owners", "layer/work", "workx"][..])];
    (top, prop::collection::vec(name, 1..3)).prop_map(|(top, names)| format!("{top}/{}", names.join("/")))
}

fn row() -> impl Strategy<Value = Row> {
    // Each bit of `blocks` is a block with data, and the others are holes.
    let file = (0..16_u64, 0..2_u64).prop_map(|(blocks, tail)| {
        let chunk = Chunk {
            digest: Default::default(),
            bytes: BLOCK as u32,
        };
        let extents = (0..4).filter(|at| blocks >> at & 1 == 1).map(|at| (at * BLOCK, chunk));
        Content::File(4 * BLOCK + tail * (1 << 20), extents.collect())
    });
    let content = prop_oneof![
        3 => file,
        4 => Just(Content::Directory),
        2 => select(&["../../outside", "../../outside/secret", "..", "a"][..]).prop_map(|to| Content::Symlink(to.into())),
        3 => path().prop_map(|original| Content::HardLink(original.into())),
        1 => Just(Content::Fifo),
    ];
    (path(), content, 0..0o100_u32, 0..1_i64 << 31).prop_map(|(path, content, mode, seconds)| Row {
        modified: (seconds, 0),
        ..Row::new(path, content, 0o700 | mode)
    })
}

fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Keeps each row that a stored snapshot could have.
fn valid(candidates: Vec<Row>) -> Vec<Row> {
    let mut rows = vec![Row::new("work", Content::Directory, 0o755)];
    for row in candidates {
        let top = Row::new(
            row.path.split(|byte| *byte == b'/').next().unwrap(),
            Content::Directory,
            0o755,
        );
        for row in [top, row] {
            let mut longer = [rows.clone(), vec![row]].concat();
            longer.sort_by_key(|row| path_of(&row.path).to_owned());
            if validate(&longer).is_ok() {
                rows = longer;
            }
        }
    }
    rows
}

fn restore(rows: &[Row], directory: &Path, kept: &[bool]) -> io::Result<()> {
    let target = Target::begin(rows, directory, Owners::Daemon, plan(rows, kept, false))?;
    for (_, row) in target.rows(rows, Step::Write) {
        for (offset, _) in row.extents() {
            target.write(&mut Cursor::new(&target.root), row, *offset, &[7; BLOCK as usize])?;
        }
    }
    target.end(rows)
}

fn check(root: &Path, row: &Row) {
    let path = root.join(path_of(&row.path));
    let found = path.symlink_metadata().unwrap();
    match &row.content {
        Content::HardLink(original) => {
            let original = root.join(path_of(original)).symlink_metadata().unwrap();
            return assert_eq!(found.ino(), original.ino());
        }
        Content::Symlink(target) => return assert_eq!(path.read_link().unwrap(), path_of(target)),
        Content::File(bytes, extents) => {
            let mut expected = vec![0; *bytes as usize];
            for (offset, _) in extents {
                expected[*offset as usize..][..BLOCK as usize].fill(7);
            }
            assert!(std::fs::read(&path).unwrap() == expected);
        }
        Content::Directory => assert!(found.is_dir()),
        _ => assert!(found.file_type().is_fifo()),
    }
    assert_eq!((found.mode() & 0o7777, found.mtime()), (row.mode, row.modified.0));
}

fn stamps(directory: &Path) -> Vec<(PathBuf, i64, i64)> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let stamp = |path: PathBuf| {
        let found = path.metadata().unwrap();
        (path, found.ctime(), found.ctime_nsec())
    };
    entries.chain([directory.to_owned()]).map(stamp).collect()
}

fn in_work(mut rows: Vec<Row>) -> Vec<Row> {
    rows.retain(|row| row.path.starts_with(b"work/"));
    valid(rows)
}

fn list(root: &Path) -> Listing {
    Listing::of(&File::open(root).unwrap(), &capture::TOPS, &Party::Node).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_restore_writes_its_rows_and_nothing_outside_its_volume(rows in prop::collection::vec(row(), 0..24).prop_map(valid)) {
        let home = tempfile::tempdir().unwrap();
        let [root, outside] = ["volume", "outside"].map(|name| home.path().join(name));
        [&root, &outside].iter().for_each(|path| std::fs::create_dir(path).unwrap());
        std::fs::write(outside.join("secret"), "secret").unwrap();
        let before = stamps(&outside);

        let restored = restore(&rows, &root, &[]);
        prop_assert_eq!(stamps(&outside), before);
        let is_foreign = |row: &Row| {
            let path = path_of(&row.path);
            path != Path::new("layer") && !path.starts_with("work") && !path.starts_with("tmp")
        };
        prop_assert_eq!(restored.is_err(), rows.iter().any(is_foreign));
        if restored.is_err() {
            prop_assert_eq!(std::fs::read_dir(&root).unwrap().count(), 0);
            return Ok(());
        }
        let rows = Vec::from_iter(rows.into_iter().filter(|row| row.path != b"layer"));
        rows.iter().for_each(|row| check(&root, row));
        let listing = Listing::of(&File::open(&root).unwrap(), &["tmp", "work"], &Party::Node).unwrap();
        let cost = cost_of(&rows);
        prop_assert_eq!(listing.stamps().count() as u64, cost.entries);
    }

    #[test]
    fn a_restore_over_an_indexed_copy_writes_only_what_differs(
        [common, old, new] in prop::array::uniform3(prop::collection::vec(row(), 0..12)),
        tampered in any::<prop::sample::Index>(),
    ) {
        let (old, new) = (in_work([common.clone(), old].concat()), in_work([new, common].concat()));
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        restore(&old, root, &[]).and_then(|()| complete(root, Owners::Daemon)).unwrap();
        index::save(root, Tree::restored(&list(root), &old)).unwrap();
        let tampered = Some(tampered.get(&old)).filter(|row| matches!(row.content, Content::File(..)));
        if let Some(row) = tampered {
            File::options().write(true).open(root.join(path_of(&row.path))).unwrap().write_all_at(b"x", 0).unwrap();
        }

        let kept = reuse::prune(root, &"blue".parse().unwrap(), Owners::Daemon, &new).unwrap();
        for (row, is_kept) in new.iter().zip(&kept).filter(|(row, _)| matches!(row.content, Content::File(..))) {
            prop_assert_eq!(*is_kept, old.contains(row) && tampered != Some(row));
        }
        restore(&new, root, &kept).and_then(|()| complete(root, Owners::Daemon)).unwrap();
        new.iter().for_each(|row| check(root, row));
        prop_assert_eq!(list(root).stamps().count(), new.len() + 2);
    }
}
