use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use rustix::fs::{self, Mode};

use super::*;

mod properties;

/// An archive whose names have not been through the checks of `tar::Builder`.
fn raw(entries: &[(&str, tar::EntryType, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, kind, data) in entries {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(*kind);
        header.set_mode(0o4755);
        header.set_mtime(0);
        let content = if kind.is_file() {
            data.as_bytes()
        } else {
            header.set_link_name(data).map(|()| &b""[..]).unwrap()
        };
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content).unwrap();
    }
    archive.into_inner().unwrap()
}

fn directories() -> (tempfile::TempDir, Dir, tempfile::TempDir) {
    let inside = tempfile::tempdir().unwrap();
    let dir = Dir::open(inside.path(), None).unwrap();
    (inside, dir, tempfile::tempdir().unwrap())
}

#[test]
fn a_tree_keeps_its_content_modes_links_and_odd_names() {
    let (from, dir, to) = directories();
    let odd = Path::new("out")
        .join(OsStr::from_bytes(b"a \xff\n"))
        .join("x".repeat(200));
    std::fs::create_dir_all(from.path().join(odd.parent().unwrap())).unwrap();
    std::fs::write(from.path().join(&odd), b"\0\xfe").unwrap();
    std::fs::set_permissions(from.path().join(&odd), PermissionsExt::from_mode(0o700)).unwrap();
    symlink("/etc/passwd", from.path().join("out/link")).unwrap();
    fs::mkfifoat(fs::CWD, from.path().join("out/fifo"), Mode::RWXU).unwrap();
    let mut archive = Vec::new();
    dir.pack("out".as_ref(), "out".as_ref(), &mut archive).unwrap();
    Dir::open(to.path(), None)
        .unwrap()
        .unpack(&archive[..], Some("copy".as_ref()), |_| Ok(()))
        .unwrap();
    let copy = to.path().join("copy").join(odd.strip_prefix("out").unwrap());
    assert_eq!(std::fs::read(&copy).unwrap(), b"\0\xfe");
    assert_eq!(copy.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(
        to.path().join("copy/link").read_link().unwrap(),
        Path::new("/etc/passwd")
    );
    assert!(!to.path().join("copy/fifo").exists());
}

#[test]
fn no_archive_writes_outside_the_tree() {
    use tar::EntryType::{Link, Regular, Symlink};
    let (inside, dir, outside) = directories();
    let target = outside.path().to_str().unwrap();
    let absolute = format!("{target}/file");
    for (entries, error) in [
        (vec![("../file", Regular, "x")], "without `..`"),
        (vec![("a/../../file", Regular, "x")], "without `..`"),
        (vec![(absolute.as_str(), Regular, "x")], "must be relative"),
        (
            vec![("link", Symlink, target), ("link/file", Regular, "x")],
            "symlinks are not followed",
        ),
        (
            vec![("hard", Link, "/etc/passwd")],
            "only files, directories and symlinks",
        ),
    ] {
        let failure = dir.unpack(&raw(&entries)[..], None, |_| Ok(())).unwrap_err();
        assert!(failure.to_string().contains(error), "{failure}");
    }
    dir.unpack(
        &raw(&[("name", Symlink, &absolute), ("name", Regular, "x")])[..],
        None,
        |_| Ok(()),
    )
    .unwrap();
    assert_eq!(
        inside
            .path()
            .join("name")
            .symlink_metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o7000,
        0
    );
    assert_eq!(outside.path().read_dir().unwrap().count(), 0);
}

#[test]
fn nothing_is_read_through_a_symlink() {
    let (inside, dir, outside) = directories();
    std::fs::write(outside.path().join("key"), "secret").unwrap();
    symlink(outside.path(), inside.path().join("out")).unwrap();
    symlink(outside.path().join("key"), inside.path().join("key")).unwrap();
    assert!(dir.pack("out/key".as_ref(), "out".as_ref(), io::sink()).is_err());
    assert!(dir.read("key".as_ref()).is_err());
    let mut archive = Vec::new();
    dir.pack("".as_ref(), "out".as_ref(), &mut archive).unwrap();
    assert!(!archive.windows(6).any(|window| window == b"secret"));
}

#[test]
fn a_truncated_archive_leaves_the_old_file() {
    let (inside, dir, _) = directories();
    std::fs::write(inside.path().join("model"), "old").unwrap();
    let archive = raw(&[("model", tar::EntryType::Regular, "new weights")]);
    // The 512-byte header, and three bytes of the content.
    assert!(dir.unpack(&archive[..515], None, |_| Ok(())).is_err());
    assert_eq!(std::fs::read_to_string(inside.path().join("model")).unwrap(), "old");
    assert_eq!(inside.path().read_dir().unwrap().count(), 1);
}

#[test]
fn a_download_to_a_disk_that_ignores_case_names_what_it_lacks() {
    use tar::EntryType::{Directory, Link, Regular};
    let archive = raw(&[
        ("README", Regular, "first"),
        ("readme", Regular, "second"),
        ("alias", Link, "readme"),
        ("copy", Link, "README"),
        ("Src", Directory, "-"),
        ("Src/a", Regular, "third"),
        ("src/a", Regular, "fourth"),
        ("notes", Regular, "fifth"),
        ("Plan", Regular, "sixth"),
    ]);
    let (folding, exact) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for name in ["NOTES", "Plan"] {
        std::fs::write(folding.path().join(name), "mine").unwrap();
    }
    let ignoring_case = |dir: &Dir, name: &OsStr| {
        dir.children()
            .unwrap()
            .0
            .iter()
            .any(|child| child.eq_ignore_ascii_case(name))
    };
    let omitted = Dir::open(folding.path(), None)
        .unwrap()
        .download_with(&archive[..], None, ignoring_case)
        .unwrap();
    let names = Vec::from_iter(omitted.iter().filter_map(|sentence| sentence.split(' ').next()));
    assert_eq!(names, ["readme", "alias", "src/a", "notes"]);
    assert_eq!(std::fs::read(folding.path().join("Plan")).unwrap(), b"sixth");
    assert_eq!(folding.path().join("copy").metadata().unwrap().nlink(), 2);
    assert!(
        Dir::open(exact.path(), None)
            .unwrap()
            .download(&archive[..], None)
            .unwrap()
            .is_empty()
    );
    assert_eq!(std::fs::read(exact.path().join("alias")).unwrap(), b"second");
    assert_eq!(exact.path().read_dir().unwrap().count(), 8);
}

#[test]
fn the_deepest_path_of_a_snapshot_can_be_downloaded() {
    let (root, path) = (tempfile::tempdir().unwrap(), "d/".repeat(256) + "file");
    let entry = Entry {
        path: path.clone().into(),
        mode: 0o644,
        modified_s: 0,
        kind: Kind::File(1),
    };
    let mut archive = tar::Builder::new(Vec::new());
    append(&mut archive, &entry, &mut &b"x"[..]).unwrap();
    let omitted = Dir::open(root.path(), None)
        .unwrap()
        .download(&archive.into_inner().unwrap()[..], None);
    assert!(omitted.unwrap().is_empty());
    assert_eq!(std::fs::read(root.path().join(path)).unwrap(), b"x");
}

#[test]
fn verbatim_names_are_read_back_unchanged() {
    let entries = [("C:/..\\a", Kind::File(1)), ("link", Kind::Link("b\\c".into()))];
    let entries = entries.map(|(path, kind)| Entry {
        path: path.into(),
        mode: 0o644,
        modified_s: 7,
        kind,
    });
    let mut plain = tar::Builder::new(Vec::new());
    entries
        .iter()
        .for_each(|entry| append(&mut plain, entry, &mut &b"x"[..]).unwrap());
    let mut verbatim = tar::Builder::new(Vec::new());
    for (member, entry) in tar::Archive::new(&plain.into_inner().unwrap()[..])
        .entries()
        .unwrap()
        .zip(&entries)
    {
        let member = member.unwrap();
        let mut header = member.header().clone();
        (header.as_old_mut().name, header.as_old_mut().linkname) = ([0; 100], [0; 100]);
        append_verbatim(&mut verbatim, header, entry, member).unwrap();
    }
    let bytes = verbatim.into_inner().unwrap();
    let mut archive = tar::Archive::new(&bytes[..]);
    let read = archive
        .entries()
        .unwrap()
        .map(|member| entry_of(&member.unwrap(), None).unwrap());
    assert_eq!(Vec::from_iter(read), entries);
}

#[cfg(target_os = "linux")]
#[test]
fn a_move_fills_gaps_and_follows_no_symlink() {
    // The second destination is on another file system.
    for to in [tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap()] {
        let (from, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for (root, name, text) in [
            (&from, "hub/new/blob", "new"),
            (&from, "hub/ref", "new"),
            (&from, "link/file", "new"),
            (&to, "hub/ref", "old"),
        ] {
            std::fs::create_dir_all(root.path().join(name).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(name), text).unwrap();
        }
        std::os::unix::fs::symlink("new/blob", from.path().join("hub/model")).unwrap();
        std::os::unix::fs::symlink(outside.path(), to.path().join("link")).unwrap();
        let [source, destination] = [&from, &to].map(|root| Dir::open(root.path(), None).unwrap());
        source.move_missing(&destination, &|_| Ok(())).unwrap();
        let found = ["hub/model", "hub/ref"].map(|name| std::fs::read_to_string(to.path().join(name)).unwrap());
        assert_eq!(found, ["new", "old"]);
        assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
