//! These run without confinement, so every entry belongs to the test's own user.

use std::fs;
use std::io::{Seek, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

use tar::EntryType;
use tempfile::TempDir;

use super::*;

const LIMIT: u64 = 64 << 20;

fn header(kind: EntryType, path: &str, bytes: usize) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_entry_type(kind);
    header.set_size(bytes as u64);
    header.set_mode(0o755);
    header.set_mtime(1_000);
    header.set_uid(rustix::process::geteuid().as_raw().into());
    header.set_gid(rustix::process::getegid().as_raw().into());
    header.set_cksum();
    header
}

/// Builds a layer from words: `directory/`, `file=content`, `symlink->target`, `link=>target` and `fifo|`.
fn layer(words: &str) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for word in words.split_whitespace() {
        let (kind, path, target, content) = match word {
            _ if let Some((path, target)) = word.split_once("->") => (EntryType::Symlink, path, target, ""),
            _ if let Some((path, target)) = word.split_once("=>") => (EntryType::Link, path, target, ""),
            _ if let Some((path, content)) = word.split_once('=') => (EntryType::Regular, path, "", content),
            _ if let Some(path) = word.strip_suffix('|') => (EntryType::Fifo, path, "", ""),
            _ => (EntryType::Directory, word, "", ""),
        };
        let mut header = header(kind, path, content.len());
        header.set_link_name_literal(target).unwrap();
        header.set_cksum();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

fn as_layer(tar: &[u8]) -> Message {
    Message::Layer(hex::encode(ring::digest::digest(&ring::digest::SHA256, tar)))
}

fn file(content: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(content).unwrap();
    file
}

/// Unpacks what `daemon` sends. It also gets the process's directory.
fn run(daemon: impl FnOnce(&dyn Fn(Message, &File), &Path) + Send) -> io::Result<(TempDir, PathBuf)> {
    let (directory, (socket, input)) = (TempDir::new().unwrap(), socket_pair().unwrap());
    let path = directory.path();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            daemon(
                &|message, blob| assert!(send(&socket, &message, Some(blob)).unwrap()),
                path,
            )
        });
        unpack(input.as_fd(), path, LIMIT)
    })?;
    let root = path.join(ROOT_DIR);
    Ok((directory, root))
}

/// Announces the blobs last first, as a download may.
fn unpacked(layers: &[Vec<u8>]) -> io::Result<(TempDir, PathBuf)> {
    run(|send, _| {
        let blobs = Vec::from_iter(layers.iter().map(|tar| file(&gzip(tar))));
        blobs.iter().rev().for_each(|blob| send(Message::Complete, blob));
        (layers.iter().zip(&blobs)).for_each(|(tar, blob)| send(as_layer(tar), blob));
    })
}

/// The words of [`layer`] for a tree, without directories that have entries.
fn words(directory: &Path, prefix: &str) -> String {
    let mut found = Vec::from_iter(fs::read_dir(directory).unwrap().flatten().map(|entry| {
        let (path, kind) = (entry.path(), entry.file_type().unwrap());
        let name = format!("{prefix}{}", entry.file_name().display());
        match kind {
            _ if kind.is_dir() => words(&path, &format!("{name}/")),
            _ if kind.is_symlink() => format!("{name}->{}", path.read_link().unwrap().display()),
            _ if kind.is_fifo() => format!("{name}|"),
            _ => format!("{name}={}", fs::read_to_string(path).unwrap()),
        }
    }));
    found.sort();
    if found.is_empty() {
        prefix.to_owned()
    } else {
        found.join(" ")
    }
}

#[test]
fn layers_apply_in_their_order() {
    for (layers, expected) in [
        ("a=1 b=1 + a=2 + c|", "a=2 b=1 c|"),
        ("./ ./a/b=1 /c=1 a/b=2", "a/b=2 c=1"),
        // One type replaces another.
        ("a/b=1 c=1 + a=2 c/", "a=2 c/"),
        ("a/b=1 l->a + l/ l/c=2", "a/b=1 l/c=2"),
        ("a=1 l->a + l=2", "a=1 l=2"),
        ("a=1 + a/b/c=2", "a/b/c=2"),
        // Whiteouts hide only lower layers, wherever they are in their own.
        ("a/b/c=1 d=1 + a/.wh.b= .wh.d= .wh.absent= no/.wh.x=", "a/"),
        ("a=1 + a=2 .wh.a=", "a=2"),
        ("a/old=1 + a/new=2 .wh.a=", "a/new=2"),
        ("a/b=1 + .wh.a= + a/c=3", "a/c=3"),
        ("a/b=1 l->a + .wh.l=", "a/b=1"),
        (
            "a/old=1 a/d/old=1 b=1 + a/d/new=2 a/.wh..wh..opq= a/late=2",
            "a/d/new=2 a/late=2 b=1",
        ),
        ("a/b=1 l->a + l/ l/.wh..wh..opq=", "a/b=1 l/"),
        ("a=1 + .wh..wh..opq= b=2", "b=2"),
        // Symlinks in a path are followed, inside the root.
        ("usr/lib/ lib->usr/lib + lib/a=2", "lib->usr/lib usr/lib/a=2"),
        ("d/l->/new/dir + d/l/a=2", "d/l->/new/dir new/dir/a=2"),
        ("l->../../.. + l/a=2", "a=2 l->../../.."),
        ("d/a=1 d/b=1 l->d + l/.wh.a=", "d/b=1 l->d"),
        // A hard link keeps the content that it had.
        ("a=1 + b=>a + a=3", "a=3 b=1"),
        ("a=1 b=>../../a a=>a + .wh.a=", "b=1"),
    ] {
        let (_directory, root) = unpacked(&Vec::from_iter(layers.split('+').map(layer))).unwrap();
        assert_eq!(words(&root, ""), expected, "{layers}");
    }
}

#[test]
fn a_layer_that_cannot_be_applied_says_why() {
    let truncated = layer("a=content")[..515].to_vec();
    for (tar, expected) in [
        (layer("a/../b=1"), "a/../b, and `..` is not allowed"),
        (layer("a/.wh...="), "the whiteout names no file"),
        (layer("l->l l/a=1"), "/l/a: Too many levels"),
        (layer("a=>absent"), "/a: No such file"),
        (layer(".=1"), "the root must be a directory"),
        (truncated, "/a: its content is truncated"),
        (vec![b'x'; 1_024], "not a tar archive"),
    ] {
        let error = unpacked(&[tar]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

fn with_pax(records: &[(&str, &[u8])], content: &[u8]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_pax_extensions(records.iter().copied()).unwrap();
    let header = header(EntryType::Regular, "d/file", content.len());
    archive.append(&header, content).unwrap();
    archive.into_inner().unwrap()
}

#[test]
fn links_times_and_binary_attributes_are_kept() {
    let marked = with_pax(
        &[("SCHILY.xattr.user.a", b"1\n\0"), ("SCHILY.xattr.trusted.a", b"1")],
        b"",
    );
    let (_directory, root) = unpacked(&[layer("d/"), marked, layer("link=>d/file")]).unwrap();
    let [directory, file, link] = ["d", "d/file", "link"].map(|path| root.join(path).metadata().unwrap());
    assert_eq!(
        (directory.mtime(), file.mtime(), file.ino()),
        (1_000, 1_000, link.ino())
    );
    let attribute = |name| {
        let mut value = [0; 8];
        rustix::fs::getxattr(root.join("link"), name, &mut value).map(|bytes| value[..bytes].to_vec())
    };
    assert_eq!(attribute("user.a").unwrap(), b"1\n\0");
    assert!(attribute("trusted.a").is_err());
}

#[test]
fn a_sparse_file_has_its_holes_and_they_count() {
    let sparse = |size: &str| {
        let mut content = format!("2\n2\n3\n{size}\n0\n").into_bytes();
        content.resize(512, 0);
        content.extend(b"abc");
        let version = [("GNU.sparse.major", &b"1"[..]), ("GNU.sparse.minor", b"0")];
        let file = [
            ("GNU.sparse.name", &b"real"[..]),
            ("GNU.sparse.realsize", size.as_bytes()),
        ];
        unpacked(&[with_pax(&[version, file].concat(), &content)])
    };
    assert_eq!(words(&sparse("6").unwrap().1, ""), "real=\0\0abc\0");
    assert_eq!(sparse("999999999999").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
}

#[test]
fn a_blob_may_be_plain_in_several_members_unpadded_or_repeated() {
    let (tar, unpadded) = (layer("a=1"), &layer("b=2")[..513]);
    let members = file(&[gzip(&tar[..100]), gzip(b""), gzip(&tar[100..])].concat());
    let unpacked = run(|send, _| {
        send(Message::Complete, &members);
        send(as_layer(&tar), &members);
        send(as_layer(unpadded), &file(unpadded));
        send(as_layer(&layer(".wh.a=")), &file(&layer(".wh.a=")));
        send(as_layer(&tar), &members);
    });
    assert_eq!(words(&unpacked.unwrap().1, ""), "a=1 b=2");
}

fn await_spooled(directory: &Path, content: &str, is_present: bool) {
    let has = |spool: fs::DirEntry| fs::read_to_string(spool.path().join("0")).is_ok_and(|text| text == content);
    for _ in 0..6_000 {
        if fs::read_dir(directory).unwrap().flatten().any(has) == is_present {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    panic!("{content} is not as expected");
}

#[test]
fn a_layer_is_written_while_it_arrives_and_an_abandoned_one_is_deleted() {
    let (tar, other) = (layer("a=early b=late"), layer("c=abandoned"));
    let unpacked = run(|send, directory| {
        let (mut growing, abandoned) = (file(&gzip(&tar[..1_024])), file(&other[..1_024]));
        send(Message::Arriving, &abandoned);
        send(Message::Arriving, &growing);
        await_spooled(directory, "early", true);
        await_spooled(directory, "abandoned", true);
        send(Message::Gone(abandoned.metadata().unwrap().ino()), &abandoned);
        await_spooled(directory, "abandoned", false);
        growing.write_all(&gzip(&tar[1_024..])).unwrap();
        send(as_layer(&tar), &growing);
    });
    assert_eq!(words(&unpacked.unwrap().1, ""), "a=early b=late");
}

#[test]
fn only_content_with_the_expected_digest_is_applied() {
    let (good, bad) = (layer("a=good"), layer("a=evil"));
    let rewritten = run(|send, directory| {
        let mut blob = file(&bad);
        send(Message::Complete, &blob);
        await_spooled(directory, "evil", true);
        blob.rewind().and_then(|()| blob.write_all(&good)).unwrap();
        send(as_layer(&good), &blob);
    });
    assert_eq!(words(&rewritten.unwrap().1, ""), "a=good");
    let wrong = run(|send, _| send(as_layer(&good), &file(&bad))).unwrap_err();
    assert!(wrong.to_string().contains("the image's configuration says"), "{wrong}");
    let cut = run(|send, _| send(as_layer(&good), &file(gzip(&good).split_last().unwrap().1))).unwrap_err();
    assert_eq!(cut.to_string(), "invalid gzip: it is truncated");
}

#[test]
fn the_limit_is_for_all_layers_together_and_counts_what_is_never_written() {
    let padded = |words| [layer(words), vec![0; LIMIT as usize * 2 / 3]].concat();
    assert!(unpacked(&[padded("a=1")]).is_ok());
    let error = unpacked(&[padded("a=1"), padded("b=1")]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
}
