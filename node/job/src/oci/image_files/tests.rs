use super::*;

fn write(root: &Path, files: &[(&str, &str)]) {
    for (name, text) in files {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), text).unwrap();
    }
}

fn workspace(run: &Path) -> Plan {
    write(run, &[("image/root/.profile", ""), ("image/var/tmp/file", "")]);
    for name in ["layer/upper", WORK_DIR] {
        fs::create_dir_all(run.join(name)).unwrap();
    }
    Plan {
        directory: run.to_owned(),
        image: Some(run.join("image")),
        image_home: Some("/root".into()),
        has_saved_layer: true,
        ..Plan::default()
    }
}

/// Returns whether `/var/tmp` is its own directory.
fn start(plan: &Plan) -> bool {
    let has_own_var_tmp = plan.has_own_var_tmp().unwrap();
    assert_eq!(plan.overlays().unwrap().len(), 1);
    has_own_var_tmp
}

#[test]
fn a_workspace_of_release_0_3_keeps_its_keys_and_its_var_tmp() {
    if !rustix::process::geteuid().is_root() {
        return holdfast_base::testing::skip("it needs root");
    }
    let run = tempfile::tempdir().unwrap();
    let (plan, ssh) = (workspace(run.path()), run.path().join("work/.ssh"));
    let old = [
        ("root/.ssh/id", "key"),
        ("root/.ssh/config", "old"),
        ("holdfast/driver-files.json", ""),
    ];
    write(&run.path().join("layer/upper"), &old);
    write(&ssh, &[("config", "own")]);
    assert!(!start(&plan));
    assert_eq!(
        ["id", "config"].map(|name| fs::read_to_string(ssh.join(name)).unwrap()),
        ["key", "own"]
    );
    fs::remove_file(ssh.join("id")).unwrap();
    assert!(!start(&plan) && !ssh.join("id").exists());
}

#[test]
fn a_new_workspace_has_its_own_var_tmp_at_every_start() {
    let run = tempfile::tempdir().unwrap();
    let plan = workspace(run.path());
    assert_eq!([start(&plan), start(&plan)], [true; 2]);
}

#[test]
fn the_images_home_is_the_first_that_has_hidden_entries() {
    let image = tempfile::tempdir().unwrap();
    write(
        image.path(),
        &[(".hidden", ""), ("usr/sbin/tool", ""), ("home/app/.cache/model", "")],
    );
    std::os::unix::fs::symlink("/home/app", image.path().join("app")).unwrap();
    for (candidates, expected) in [("/app /root", "/home/app"), ("/ /usr/sbin /absent /root", "/root")] {
        let candidates: Vec<_> = candidates.split(' ').map(str::to_owned).collect();
        assert_eq!(home_of(image.path(), &candidates), Some(expected.into()));
    }
}

#[test]
fn a_job_is_seeded_only_with_a_home_that_someone_changed() {
    let run = tempfile::tempdir().unwrap();
    let plan = Plan {
        has_saved_layer: false,
        ..workspace(run.path())
    };
    let image = run.path().join("image");
    let stock = [
        ("etc/skel/.profile", ""),
        ("usr/share/base-files/dot.bashrc", "stock"),
        ("root/.bashrc", "stock"),
    ];
    write(&image, &stock);
    assert_eq!(plan.overlays().unwrap().len(), 0);
    assert_eq!(workspace(run.path()).overlays().unwrap().len(), 1);
    write(&image, &[("root/.bashrc", "conda activate")]);
    assert_eq!(plan.overlays().unwrap().len(), 1);
    write(&image, &[("root/.bashrc", "stock"), ("root/.keras/model", "")]);
    assert_eq!(plan.overlays().unwrap().len(), 1);
}
