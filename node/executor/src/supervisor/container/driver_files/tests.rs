use std::collections::BTreeMap;
use std::os::unix::fs::symlink;

use super::*;

/// Writes files, or symlinks if the text begins with `>`.
fn write(upper: &Path, entries: &[(&str, &str)]) {
    for (name, text) in entries {
        let path = upper.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        match text.strip_prefix('>') {
            Some(target) => {
                let _ = fs::remove_file(&path);
                symlink(target, path).unwrap();
            }
            None => fs::write(path, text).unwrap(),
        }
    }
}

fn entries(upper: &Path) -> BTreeMap<PathBuf, Option<Content>> {
    let (layer, mut found) = (Dir::open(upper, None).unwrap(), BTreeMap::new());
    scan(upper, |path, _| {
        drop(found.insert(path.clone(), content(&layer, &path)))
    });
    found
}

fn assert_holds(upper: &Path, expected: &[(&str, &str)]) {
    let other = tempfile::tempdir().unwrap();
    write(other.path(), expected);
    fs::create_dir_all(other.path().join("holdfast")).unwrap();
    assert_eq!(entries(upper), entries(other.path()));
}

#[test]
fn what_hooks_wrote_is_reverted_and_what_the_workload_wrote_stays() {
    let upper = tempfile::tempdir().unwrap();
    let own = [
        ("etc/ld.so.cache", "own"),
        ("usr/lib/libgl.so", ">mesa"),
        ("opt/tool", "1"),
    ];
    write(upper.path(), &own);
    let baseline = Baseline::read(upper.path()).unwrap();
    let hooks = [
        ("etc/ld.so.cache", "driver 550"),
        ("etc/any/name.conf", "compat"),
        ("etc/edited", "hook"),
        ("usr/lib/libgl.so", ">nvidia"),
        ("usr/lib/libcuda.so.1", ">libcuda.so.550"),
        ("usr/lib/libcuda.so.550", ""),
        ("usr/share/nvidia/profile", "hook"),
    ];
    write(upper.path(), &hooks);
    baseline.record().unwrap();
    let later = [("etc/edited", "user"), ("usr/share/nvidia/own", "user")];
    write(upper.path(), &later);
    revert(upper.path(), None).unwrap();
    assert_holds(upper.path(), &[&own[..], &later].concat());
}

#[test]
fn a_layer_of_release_0_3_loses_its_mount_points_and_linker_files() {
    let upper = tempfile::tempdir().unwrap();
    let own = [
        ("etc/ld.so.conf.d/00-compat-mine.conf", "/opt"),
        ("usr/bin/nvidia-smi", "a script"),
    ];
    let earlier = [
        (
            MOUNT_POINTS_FILE,
            r#"["/usr/bin/nvidia-smi", "/usr/bin/nvidia-debugdump"]"#,
        ),
        ("usr/bin/nvidia-debugdump", ""),
        ("etc/ld.so.conf.d/00-compat-123.conf", "/usr/local/cuda/compat"),
        ("etc/ld.so.conf.d/zz-nvcr-4.conf", "/lib"),
    ];
    write(upper.path(), &[&own[..], &earlier].concat());
    revert(upper.path(), None).unwrap();
    assert_holds(upper.path(), &own);
}

#[test]
fn a_forged_list_removes_nothing_outside_the_layer() {
    let (upper, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    write(outside.path(), &[("empty", ""), ("ld.so.conf.d/00-compat-1.conf", "")]);
    let (name, before) = (outside.path().file_name().unwrap().display(), entries(outside.path()));
    let forged = format!(
        r#"["etc/empty", "../{name}/empty", "{}/empty"]"#,
        outside.path().display()
    );
    let link = format!(">{}", outside.path().display());
    write(upper.path(), &[("etc", &link), (MOUNT_POINTS_FILE, &forged)]);
    revert(upper.path(), None).unwrap();
    assert_eq!(entries(outside.path()), before);
}
