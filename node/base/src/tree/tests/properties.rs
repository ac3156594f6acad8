//! Random archives, whose few names make entries collide: a file below a link, a link over a directory, and so on.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use tar::EntryType;

use super::*;

/// Stands for the path of a directory outside the tree.
const OUTSIDE: &str = "@";

fn path() -> impl Strategy<Value = String> {
    let part = prop_oneof![8 => select(&["a", "b", "secret"][..]), 1 => select(&["..", ".", "", OUTSIDE][..])];
    prop::collection::vec(part, 1..4).prop_map(|parts| parts.join("/"))
}

fn member() -> impl Strategy<Value = (String, EntryType, String)> {
    let usual = [EntryType::Regular, EntryType::Directory, EntryType::Symlink];
    let rare = [EntryType::Link, EntryType::Fifo, EntryType::Char, EntryType::GNUSparse];
    let kind = prop_oneof![12 => select(usual.to_vec()), 1 => select(rare.to_vec())];
    let target = select(&[OUTSIDE, "@/secret", "..", "../outside", "../../outside", "a", "b/a"][..]);
    (path(), kind, target.prop_map(str::to_owned))
}

/// Every entry below a directory, with a file's content. It does not use [`Dir`].
fn listing(root: &Path) -> Vec<(PathBuf, u32, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
        let metadata = path.symlink_metadata().unwrap();
        let content = match path.read_link() {
            Ok(target) => target.into_os_string().into_vec(),
            Err(_) if metadata.is_file() => std::fs::read(&path).unwrap(),
            Err(_) => {
                assert!(metadata.is_dir(), "{} is a special file", path.display());
                let below = listing(&path).into_iter();
                found.extend(below.map(|(inner, mode, content)| (Path::new(&name).join(inner), mode, content)));
                Vec::new()
            }
        };
        found.push((name.into(), metadata.permissions().mode(), content));
    }
    found.sort();
    found
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_path_that_passes_request_validation_stays_below_its_root(path in path(), is_absolute: bool) {
        let path = if is_absolute { format!("/{path}") } else { path };
        let accepted = holdfast_proto::job::relative_parts(&path);
        let followed = names(path.as_ref()).ok().map(PathBuf::from_iter);
        prop_assert_eq!(accepted.map(PathBuf::from_iter), followed.clone());
        let resolved = normal(&Path::new("/root").join(&path));
        prop_assert!(resolved.components().skip(1).all(|part| matches!(part, Component::Normal(_))));
        if let Some(followed) = followed {
            prop_assert_eq!(resolved, Path::new("/root").join(followed));
        }
    }

    #[test]
    fn no_archive_reaches_outside_and_what_it_leaves_copies_exactly(
        members in prop::collection::vec(member(), 1..12),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..3),
    ) {
        let root = tempfile::tempdir().unwrap();
        let [inside, outside, copy] = ["inside", "outside", "copy"].map(|name| root.path().join(name));
        [&inside, &outside, &copy].into_iter().try_for_each(std::fs::create_dir).unwrap();
        std::fs::write(outside.join("secret"), "the host's").unwrap();
        let before = listing(&outside);
        let dir = Dir::open(&inside, None).unwrap();

        let expand = |text: &str| text.replacen(OUTSIDE, outside.to_str().unwrap(), 1);
        let members: Vec<_> = members.iter().map(|(name, kind, data)| (expand(name), *kind, expand(data))).collect();
        let members: Vec<_> = members.iter().map(|(name, kind, data)| (&**name, *kind, &**data)).collect();
        let mut damaged = raw(&members);
        for (at, byte) in damage {
            *at.get_mut(&mut damaged) = byte;
        }
        // One at a time too, so that a rejected member does not hide those after it.
        for archive in members.chunks(1).map(raw).chain([damaged]) {
            let _ = dir.unpack(&archive[..], None, |_| Ok(()));
        }
        prop_assert_eq!(listing(&outside), before);
        prop_assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 3);
        let left = listing(&inside);
        for (path, mode, _) in &left {
            prop_assert_eq!(mode & 0o7000, 0);
            prop_assert!(!path.to_string_lossy().contains("partial"));
        }

        for (name, ..) in &members {
            let read = dir.read(name.as_ref()).and_then(io::read_to_string);
            prop_assert_ne!(read.unwrap_or_default(), "the host's");
        }
        let mut packed = Vec::new();
        dir.pack(".".as_ref(), "top".as_ref(), &mut packed).unwrap();
        Dir::open(&copy, None).unwrap().unpack(&packed[..], None, |_| Ok(())).unwrap();
        prop_assert_eq!(listing(&copy.join("top")), left);
    }
}
