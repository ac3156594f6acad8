"""Programs that read a tenant's image change nothing outside their directory, and run only within limits."""

import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest

from cluster import Cluster, processes, wait
from services import build_image, call
from tenancy import Tenant, await_sandboxes, configure, run_args

BINARY = os.environ["HOLDFAST"]
NOBODY = 65534


@pytest.fixture
def work(tmp_path):
    for name in ("work", "outside"):
        (tmp_path / name).mkdir()
    return tmp_path / "work"


def confined(role, directory, program, *args, binary=None, data="/usr/share/doc", **options):
    argv = [binary or BINARY, "confine", role, data, shutil.which(program), *args]
    return subprocess.run(argv, cwd=directory, capture_output=True, text=True, timeout=60, check=False, **options)


@pytest.mark.parametrize(
    ("role", "uid", "has_network"), [("Convert", NOBODY, False), ("Download", NOBODY, True), ("Unpack", 0, False)]
)
def test_a_confined_program_has_only_its_directory(work, role, uid, has_network):
    script = f"""
        id -u
        ls -A /usr/share/doc | wc -l
        ls -d {work.parent} /proc /sys /root /etc/shadow /run 2>/dev/null | wc -l
        for path in /new /usr/new /etc/new /dev/new; do touch $path 2>/dev/null && echo wrote $path; done
        chmod 666 /dev/null 2>/dev/null && echo changed a device
        mknod zero c 1 5 2>/dev/null; head -c1 zero >/dev/null 2>&1 && echo opened a device
        mount -o remount,rw /usr 2>/dev/null && echo remounted
        chroot /usr true 2>/dev/null && echo changed its root
        ip -o link | awk '{{ print $2 }}' | xargs
        echo kept >file
        setsid sleep 3607 &
    """
    lines = confined(role, work, "busybox", "sh", "-c", script).stdout.splitlines()
    host = " ".join(line.split()[1] for line in call("busybox", "ip", "-o", "link").splitlines())
    assert lines[:-1] == [str(uid), "0", "0"]
    assert (lines[-1] == host) == has_network or host == lines[-1] == "lo:"
    assert (work / "file").read_text() == "kept\n"
    assert not [args for _, args in processes().values() if "3607" in args]


def test_a_daemon_without_root_confines_through_a_user_namespace():
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        shutil.chown(directory, NOBODY)
        binary = shutil.copy(BINARY, directory)
        script = f"ls {directory} || echo hidden; touch file && echo wrote"
        done = confined("Download", directory, "busybox", "sh", "-c", script, binary=binary, user=NOBODY)
        assert done.stdout.split() == ["hidden", "wrote"], done.stderr


def escaping_archive(outside):
    """A symlink and a file below it, behind a header with a blank size. Go reads that header, and Rust does not."""

    def member(name, data=b"", link=""):
        info = tarfile.TarInfo(name)
        info.size, info.type, info.linkname = len(data), tarfile.SYMTYPE if link else tarfile.REGTYPE, link
        return info.tobuf(tarfile.USTAR_FORMAT) + data + bytes(-len(data) % 512)

    blank = bytearray(member("empty"))
    blank[124:136], blank[148:156] = bytes(12), b" " * 8
    blank[148:156] = b"%06o\0 " % sum(blank)
    layout = member("oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
    return layout + blank + member("link", link=str(outside)) + member("link/marker", b"marker") + bytes(1024)


def test_skopeo_cannot_follow_an_archives_link_even_unchecked(work):
    outside = work.parent / "outside"
    outside.chmod(0o777)
    (work / "image.tar").write_bytes(escaping_archive(outside))
    done = confined("Convert", work, "skopeo", "--tmpdir=/staging", "copy", "oci-archive:image.tar", "oci:layout:1")
    assert "link" in done.stderr and "cannot confine" not in done.stderr
    assert not list(outside.iterdir())


def test_an_archive_that_cannot_be_read_to_its_end_is_rejected(tenant, work):
    (work / "image.tar").write_bytes(escaping_archive(work.parent / "outside"))
    code, error = tenant.fails(*run_args("true", "--image", work / "image.tar"))
    assert code == 126 and "neither an OCI archive" in error
    assert not list((work.parent / "outside").iterdir())


def with_layer(directory, name, members):
    """An archive of the BusyBox image with one more layer."""
    with tarfile.open(directory / "layer.tar", "w") as layer:
        for path, data, attributes in members:
            info = tarfile.TarInfo(path)
            info.size = len(data)
            for key, value in attributes.items():
                setattr(info, key, value)
            layer.addfile(info, io.BytesIO(data))
    layout = build_image(directory, name)
    call("umoci", "raw", "add-layer", "--image", layout, directory / "layer.tar")
    call("skopeo", "copy", "--quiet", f"oci:{layout}", f"oci-archive:{directory}/{name}.tar")
    return directory / f"{name}.tar"


def archive_of(files, directories="first", prefix="", attributes=None, **options):
    """A tar archive that lists the directories of `files` first, last or never."""
    implied = sorted({str(parent) for name in files for parent in Path(name).parents})
    names = {"first": [*implied, *files], "last": [*files, *reversed(implied)], "never": files}[directories]
    with tarfile.open(fileobj=(written := io.BytesIO()), mode="w", **options) as archive:
        for name in names:
            info, data = tarfile.TarInfo(prefix + name), files.get(name, b"")
            info.type = tarfile.REGTYPE if name in files else tarfile.DIRTYPE
            info.size, info.mode, info.pax_headers = len(data), 0o755, attributes or {}
            archive.addfile(info, io.BytesIO(data))
    return written.getvalue()


def image_files(layer, kind):
    """The files of an OCI archive, or of `docker save`, with this layer and an empty one."""
    files = {}

    def blob(media_type, content):
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        files[f"blobs/sha256/{(digest := hashlib.sha256(data).hexdigest())}"] = data
        return {"mediaType": f"application/vnd.oci.image.{media_type}", "digest": f"sha256:{digest}", "size": len(data)}

    layers = [blob("layer.v1.tar", data) for data in (layer, bytes(1024))]
    rootfs = {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]}
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
    config = {"architecture": architecture, "os": "linux", "config": {"Env": ["PATH=/bin"]}, "rootfs": rootfs}
    config = blob("config.v1+json", config)
    if kind == "docker":
        *paths, config_path = files
        return files | {"manifest.json": json.dumps([{"Config": config_path, "Layers": paths}]).encode()}
    index = {
        "schemaVersion": 2,
        "manifests": [blob("manifest.v1+json", {"schemaVersion": 2, "config": config, "layers": layers})],
    }
    return files | {"index.json": json.dumps(index).encode(), "oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}


@pytest.mark.parametrize(
    ("kind", "layout", "outer"),
    [
        ("oci", {"directories": "never"}, {}),
        ("oci", {"directories": "last", "prefix": "./"}, {}),
        ("oci", {"directories": "never", "prefix": "/", "format": tarfile.GNU_FORMAT}, {}),
        (
            "oci",
            {},
            {"attributes": {"SCHILY.xattr.security.ima": "hash", "SCHILY.xattr.com.apple.provenance": "x"}},
        ),
        ("oci", {}, {"pax_headers": {"comment": "as from git archive"}}),
        ("docker", {"directories": "never", "prefix": "./"}, {}),
        ("docker", {"directories": "last"}, {}),
    ],
    ids=str,
)
def test_every_layout_of_an_archive_runs(tenant, tmp_path, kind, layout, outer):
    layer = archive_of({"bin/sh": Path("/bin/busybox").read_bytes(), "a/b/c": b"content"}, **layout)
    (tmp_path / "image.tar").write_bytes(archive_of(image_files(layer, kind), **layout, **outer))
    shown = tenant.run("stat -c '%u %a' /a /a/b; cat /a/b/c", "--image", tmp_path / "image.tar")
    assert shown.splitlines() == ["0 755", "0 755", "content"]


def test_the_daemons_umask_does_not_close_a_layers_implied_directories(work):
    assert confined("Unpack", work, "busybox", "sh", "-c", "umask", umask=0o077).stdout == "0022\n"


def test_owners_modes_and_special_files_survive_unpacking(tenant, tmp_path):
    members = [
        ("implied/owned", b"x", {"uid": 1000, "gid": 42, "mode": 0o6755}),
        ("implied/closed", b"", {"type": tarfile.DIRTYPE, "uid": 7, "mode": 0}),
        ("implied/closed/inner", b"x", {}),
        ("implied/device", b"", {"type": tarfile.CHRTYPE, "devmajor": 1, "devminor": 3, "mode": 0o666}),
    ]
    shown = tenant.run("stat -c '%u:%g %A' /implied /implied/*", "--image", with_layer(tmp_path, "modes", members))
    assert shown.splitlines() == ["0:0 drwxr-xr-x", "7:0 d---------", "0:0 crw-rw-rw-", "1000:42 -rwsr-sr-x"]


@pytest.mark.parametrize("name", ["user.note", "security.ima", "trusted.note"])
def test_an_image_with_extended_attributes_runs(tenant, tmp_path, name):
    members = [("marked", b"content", {"pax_headers": {f"SCHILY.xattr.{name}": "value"}})]
    assert tenant.run("cat /marked", "--image", with_layer(tmp_path, name, members)) == "content"


def test_an_image_keeps_its_own_attributes_and_none_for_the_hosts_kernel(tenant, rental, tmp_path):
    # CAP_DAC_OVERRIDE and CAP_FOWNER, whose bits are a newline.
    capability = "\1\0\0\2\n" + "\0" * 15
    own = {"user.note": "value", "security.capability": capability}
    attributes = own | dict.fromkeys(["security.ima", "trusted.overlay.redirect"], "value")
    headers = {f"SCHILY.xattr.{name}": value for name, value in attributes.items()}
    archive = with_layer(tmp_path, "mixed", [(tenant.name, b"content", {"pax_headers": headers, "uid": 7})])
    assert tenant.run(f"cat /{tenant.name}", "--image", archive, "--zone=a") == "content"
    [path] = rental.nodes[0].data.glob(f"executor/images/*/rootfs/{tenant.name}")
    assert {name: os.getxattr(path, name).decode() for name in os.listxattr(path)} == own


def test_a_layers_symlinks_lead_nowhere_but_into_the_image(tenant, work):
    outside = work.parent / "outside"
    (outside / "kept").write_text("host")
    members = [
        ("out", b"", {"type": tarfile.SYMTYPE, "linkname": str(outside)}),
        ("out/.wh.kept", b"", {}),
        ("out/new", b"image", {}),
        ("hard", b"", {"type": tarfile.LNKTYPE, "linkname": "out/new"}),
    ]
    assert tenant.run(f"cat {outside}/new /hard", "--image", with_layer(work, "links", members)) == "imageimage"
    assert [path.name for path in outside.iterdir()] == ["kept"]


def test_a_private_ca_may_be_a_symlink(work):
    certificates, ca = work.parent / "certificates", work.parent / "outside" / "ca.pem"
    certificates.mkdir()
    ca.write_text("the CA")
    (certificates / "link.pem").symlink_to(ca)
    done = confined("Download", work, "busybox", "cat", certificates / "link.pem", env={"SSL_CERT_DIR": certificates})
    assert done.stdout == "the CA", done.stderr


def test_a_node_whose_programs_fail_under_confinement_offers_no_images(tmp_path):
    (tmp_path / "skopeo").write_text(f"#!{tmp_path}/hidden/sh\n")
    (tmp_path / "skopeo").chmod(0o755)
    with Cluster() as cluster:
        node = cluster.add(*configure(cluster), env={"PATH": f"{tmp_path}:{os.environ['PATH']}"})
        report = wait(lambda: (cluster.view()[node.name].get("host") or {}).get("containers"), "the trial")
        assert "cannot confine" in report["image_problem"]


def test_an_image_that_unpacks_beyond_the_limit_is_stopped_and_removed(tmp_path):
    archive = with_layer(tmp_path, "large", [(f"zeros-{index}", bytes(8 << 20), {}) for index in range(8)])
    assert archive.stat().st_size < 4 << 20
    with Cluster() as cluster:
        flags, config = configure(cluster), cluster.root / "holdfast.toml"
        config.write_text(config.read_text().replace("[workloads]", "[workloads]\nimage_mib = 32"))
        node = cluster.add(*flags)
        await_sandboxes(cluster)
        code, error = Tenant(cluster, "stranger").fails(*run_args("true", "--image", archive))
        assert code == 126 and "take more than 32 MiB" in error
        assert not list((node.data / "executor/images").iterdir())
        assert cluster.view()[node.name]["launch_failures"] == 0


def test_a_suspended_tenant_stores_nothing_and_reaches_no_registry(tenant, rental, public):
    rental.ok("tenant", "suspend", tenant.name)
    (tenant.project / "file").write_text("data")
    for method, path in (("PUT", "/v1/uploads/chunks"), ("POST", "/v1/uploads")):
        status, body = rental.http(method, path, {"entries": []}, token=tenant.token)
        assert status // 100 == 4 and "account-blocked" in body
    image = f"{public.address}/team/{tenant.name}:1"
    assert "suspended" in tenant.fails(*run_args("true", "--no-upload", "--image", image))[1]
    assert tenant.name not in (public.storage.parent / "log").read_text()
    rental.ok("tenant", "resume", tenant.name)
    assert tenant.run("cat file") == "data"


def test_a_truncated_chunk_is_the_clients_fault(tenant, rental):
    status, body = rental.http("PUT", "/v1/uploads/chunks", "no chunk", token=tenant.token)
    assert status == 400 and "truncated" in body


def test_a_burst_of_lookups_waits_for_its_turn_and_succeeds(tenant, rental, image):
    args = run_args("true", "--detach", "--no-upload", "--image", image)
    clients = [rental.spawn(*args, env=tenant.env) for _ in range(12)]
    assert [client.process.wait(120) for client in clients] == [0] * 12, [client.output() for client in clients]
