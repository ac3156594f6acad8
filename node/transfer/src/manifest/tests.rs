#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::symlink;

use holdfast_storage::disk::RealDisk;

use super::*;

fn write_checkpoint(root: &Path, step: u64, files: &[(&str, &[u8])]) -> PathBuf {
    let directory = root.join(step_name(step));
    fs::create_dir_all(&directory).unwrap();
    let mut manifest = Manifest {
        step,
        files: Vec::new(),
    };
    for (name, content) in files {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        let file = ManifestFile {
            name: (*name).to_owned(),
            bytes: content.len() as u64,
            blake3: digest_of(content),
        };
        manifest.files.push(file);
    }
    fs::write(directory.join(MANIFEST_NAME), manifest.to_bytes()).unwrap();
    directory
}

fn parse_names(names: &[&str]) -> Result<Manifest, ManifestError> {
    let file = |name: &&str| ManifestFile {
        name: (*name).to_owned(),
        bytes: 0,
        blake3: digest_of(b""),
    };
    let manifest = Manifest {
        step: 1,
        files: names.iter().map(file).collect(),
    };
    Manifest::parse(&manifest.to_bytes())
}

#[test]
fn a_complete_checkpoint_verifies_and_keeps_its_manifest_bytes() {
    let root = tempfile::tempdir().unwrap();
    let directory = write_checkpoint(root.path(), 40, &[("weights.bin", b"abc"), ("shards/0.bin", b"")]);

    let loaded = verify(&RealDisk, &directory).unwrap();

    assert_eq!(loaded.manifest.step, 40);
    assert_eq!(loaded.manifest.total_bytes(), 3);
    assert_eq!(loaded.bytes, fs::read(directory.join(MANIFEST_NAME)).unwrap());
    assert_eq!(loaded.digest, digest_of(&loaded.bytes));
}

#[test]
fn escaping_and_duplicate_names_are_rejected() {
    let long = "x".repeat(NAME_BYTES_MAX + 1);
    for bad in [
        "",
        "/etc/passwd",
        "../x",
        "a/../b",
        "a//b",
        "./a",
        "a/",
        "a\nb",
        "a\0b",
        "\u{1b}[2J",
        "manifest.json",
        &long,
    ] {
        assert!(
            matches!(parse_names(&[bad]), Err(ManifestError::BadName { .. })),
            "{bad:?} was taken"
        );
    }
    assert!(matches!(
        parse_names(&["a", "a"]),
        Err(ManifestError::BadName {
            reason: "is listed twice",
            ..
        })
    ));
    assert!(parse_names(&["a", "b/c", "ü.bin", "..a"]).is_ok());
}

#[test]
fn an_overflowing_total_size_is_rejected() {
    let file = |name: &str| ManifestFile {
        name: name.to_owned(),
        bytes: u64::MAX,
        blake3: digest_of(b""),
    };
    let manifest = Manifest {
        step: 1,
        files: vec![file("a"), file("b")],
    };
    assert!(matches!(
        Manifest::parse(&manifest.to_bytes()),
        Err(ManifestError::TooLarge)
    ));
}

#[test]
fn truncated_modified_and_missing_files_have_distinct_errors() {
    let root = tempfile::tempdir().unwrap();
    let directory = write_checkpoint(root.path(), 1, &[("weights.bin", b"abcdef")]);

    fs::write(directory.join("weights.bin"), b"abc").unwrap();
    assert!(matches!(
        verify(&RealDisk, &directory),
        Err(ManifestError::OtherSize {
            found: 3,
            expected: 6,
            ..
        })
    ));
    fs::write(directory.join("weights.bin"), b"abcdeF").unwrap();
    assert!(matches!(
        verify(&RealDisk, &directory),
        Err(ManifestError::OtherContent { .. })
    ));
    fs::remove_file(directory.join("weights.bin")).unwrap();
    assert!(matches!(verify(&RealDisk, &directory), Err(ManifestError::Read { .. })));
}

#[test]
fn a_directory_renamed_to_another_step_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let directory = write_checkpoint(root.path(), 1, &[("a", b"a")]);
    let renamed = root.path().join("step-2");
    fs::rename(directory, &renamed).unwrap();
    assert!(matches!(
        verify(&RealDisk, &renamed),
        Err(ManifestError::OtherStep { folder: 2, manifest: 1 })
    ));
}

#[test]
fn links_and_pipes_are_not_followed() {
    let root = tempfile::tempdir().unwrap();
    let outside = root.path().join("secret");
    fs::write(&outside, b"abc").unwrap();
    let directory = write_checkpoint(root.path(), 1, &[("a", b"abc"), ("sub/b", b"abc")]);

    fs::remove_file(directory.join("a")).unwrap();
    symlink(&outside, directory.join("a")).unwrap();
    assert!(matches!(verify(&RealDisk, &directory), Err(ManifestError::Read { .. })));

    fs::remove_file(directory.join("a")).unwrap();
    nix::unistd::mkfifo(
        &directory.join("a"),
        nix::sys::stat::Mode::S_IRUSR | nix::sys::stat::Mode::S_IWUSR,
    )
    .unwrap();
    assert!(matches!(verify(&RealDisk, &directory), Err(ManifestError::Read { .. })));

    fs::remove_file(directory.join("a")).unwrap();
    fs::write(directory.join("a"), b"abc").unwrap();
    let elsewhere = root.path().join("elsewhere");
    fs::rename(directory.join("sub"), &elsewhere).unwrap();
    symlink(&elsewhere, directory.join("sub")).unwrap();
    assert!(matches!(verify(&RealDisk, &directory), Err(ManifestError::Read { .. })));
}

#[test]
fn only_canonical_step_names_count() {
    let cases = [
        ("step-0", Some(0)),
        ("step-40", Some(40)),
        ("step-040", None),
        ("step-+4", None),
        ("step-", None),
        ("step-40.tmp", None),
        ("step-18446744073709551615", Some(u64::MAX)),
        ("step-18446744073709551616", None),
    ];
    for (name, expected) in cases {
        assert_eq!(step_of(name), expected, "{name}");
    }
}

#[test]
fn the_newest_complete_checkpoint_is_chosen_past_a_truncated_one() {
    let root = tempfile::tempdir().unwrap();
    assert!(
        newest_verified(&RealDisk, &root.path().join("absent"))
            .unwrap()
            .is_none()
    );
    write_checkpoint(root.path(), 9, &[("w", b"nine")]);
    write_checkpoint(root.path(), 10, &[("w", b"ten")]);
    let truncated = write_checkpoint(root.path(), 11, &[("w", b"eleven")]);
    fs::write(truncated.join("w"), b"ele").unwrap();
    fs::create_dir(root.path().join("step-12")).unwrap();
    fs::create_dir(root.path().join("step-13.tmp")).unwrap();

    let (directory, loaded) = newest_verified(&RealDisk, root.path()).unwrap().unwrap();

    assert_eq!(loaded.manifest.step, 10);
    assert_eq!(directory, root.path().join("step-10"));
}

#[test]
fn a_manifest_may_have_a_bom_and_its_errors_name_the_line_and_key() {
    let parsed = Manifest::parse("\u{feff}{\"step\": 7, \"files\": []}".as_bytes());
    assert_eq!(parsed.unwrap().step, 7);
    let error = Manifest::parse(b"{\"step\": 7,\n\"files\": [{\"bytes\": -1}]}").unwrap_err();
    let message = holdfast_base::error::chain(&error);
    assert!(message.contains("line 2: `files[0].bytes`: "), "{message}");
}
