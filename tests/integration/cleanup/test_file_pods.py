"""In a pod, whatever keeps a node or worker from cleaning a root is named as a field of a manifest."""

import asyncio
import errno
import os
import pwd
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from structlog.testing import capture_logs

from garbagetruck.base.hosts import HostError
from garbagetruck.base.pods import POD_VARIABLE
from garbagetruck.cluster.config.private_roots import find_private_root_warnings
from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import rehearsal
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from garbagetruck.cluster.handlers.kubernetes import make_kubernetes_handler_factory
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.members.identity import DataFolder, IdentityError
from garbagetruck.cluster.node.preflight import check_configuration
from tests.integration.cleanup.certificates import serving
from tests.programs import program
from tests.support.configuration import MINIMAL, load
from tests.support.file_roots import node
from tests.support.pods import API_SERVER, NOT_IN_A_POD, advised_mounts
from tests.support.users import ANN, BOB, as_user, needs_root

KUBERNETES_WORDS = r"mountOptions|volumeMounts|securityContext|StorageClass|ReadWriteMany|kubectl"
GROUP = 61_100

AZURE_SMB = (
    "cifs //f0a1.file.core.windows.net/pvc-1 rw,vers=3.1.1,cache=strict,username=f0a1,uid=0,noforceuid,gid=0,"
    "noforcegid,file_mode=0777,dir_mode=0777,soft,persistenthandles,nounix,serverino,mapposix,mfsymlinks,actimeo=30"
)
CEPHFS = "ceph 10.0.0.7:3300:/volumes/csi/csi-vol-1/2 rw,name=csi-cephfs-node,secret=<hidden>,ms_mode=prefer-crc,acl"
GCSFUSE = "fuse.gcsfuse uploads rw,user_id=0,group_id=0,default_permissions,allow_other"
BLOBFUSE = "fuse blobfuse2 rw,user_id=0,group_id=0,allow_other"
MOUNTPOINT = "fuse mountpoint-s3 rw,user_id=0,group_id=0,default_permissions,allow_other"
BLOB_NFS = "nfs a.blob.core.windows.net:/a/pvc-1 rw,vers=3,hard,nolock,proto=tcp,lookupcache=pos,local_lock=all"


@pytest.fixture(autouse=True)
def _in_a_pod(monkeypatch):
    monkeypatch.setenv(POD_VARIABLE, API_SERVER)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
def volume(root, monkeypatch):
    """Shows the root as a volume in the mount table. `line` has its type, source and options."""
    read = Path.read_text

    def show(line, folder="/"):
        table = "1 0 0:901 / / ro - overlay overlay rw\n"
        if line:
            table += f"2 1 0:902 {folder} {root} rw,relatime - {line}\n"
        monkeypatch.setattr(
            Path, "read_text", lambda path, **how: table if path.name == "mountinfo" else read(path, **how)
        )

    return show


def nfs_line(options):
    """The kernel shows some options by other names. tests/deploy/test_nfs_claims.py asks a real one."""
    shown = {"lookupcache=positive": "lookupcache=pos", "nolock": "nolock,local_lock=all"}
    kind = "nfs" if "nfsvers=3" in options else "nfs4"
    return f"{kind} 127.0.0.1:/ rw,{','.join(shown.get(each, each) for each in options)}"


async def examine(root):
    """The problems and the warnings of a root. `config check` and a running node must name the same ones."""
    home = root.with_name("n1")
    with capture_logs() as log:
        async with node(home, root) as registry:
            problems = [*registry.disabled.values()]
    warnings = [each["warning"] for each in log if each["event"] == "file_root_unsafe"]
    warned = []
    flags = {"node.data_dir": str(home)}
    checked = await asyncio.to_thread(check_configuration, home / "node.toml", {}, flags, warn=warned.append)
    assert len(checked) == len(problems)
    for said, found in ((str(log), problems), (str(checked), problems), (str(warned), warnings)):
        assert all(each.rpartition("; ")[2][-30:] in said.replace("\\'", "'") for each in found)
    if os.environ.get(POD_VARIABLE):
        assert not re.search(NOT_IN_A_POD, " ".join((*problems, *warnings)))
    return " ".join(problems), " ".join(warnings)


# -- Volumes -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", advised_mounts())
async def test_advised_storage_class_passes_and_its_default_is_named(root, volume, name):
    advised = advised_mounts()[name]
    volume(nfs_line([each for each in advised if not each.startswith("lookupcache")]))
    problem, _ = await examine(root)
    assert f"add `lookupcache=positive` to `mountOptions` of the PersistentVolume at {root}" in problem
    assert re.search("StorageClass.*restart", problem)
    volume(nfs_line(advised))
    assert await examine(root) == ("", "")


async def test_cephfs_passes(root, volume):
    volume(CEPHFS)
    assert await examine(root) == ("", "")


async def test_one_restart_mends_all_options(root, volume):
    volume(nfs_line(["soft", "nocto"]))
    problem, _ = await examine(root)
    assert re.search("add `lookupcache=positive`.*remove `soft`.*`nocto`.*`mountOptions`", problem)


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        (BLOB_NFS, "remove `nolock` or `local_lock` from `mountOptions`"),
        (nfs_line(["soft", "lookupcache=none"]), "remove `soft` or `softerr` from `mountOptions`"),
        *((each, "give the bucket to an `s3` or `azure` handler") for each in (GCSFUSE, BLOBFUSE, MOUNTPOINT)),
    ],
)
async def test_risky_volume_warns_and_goes_on_working(root, volume, line, remedy):
    volume(line)
    problem, warning = await examine(root)
    assert (problem, remedy in warning) == ("", True)


async def test_smb_is_refused_with_the_protocol_to_use(root, volume, monkeypatch):
    volume(AZURE_SMB)
    exists = os.path.lexists
    monkeypatch.setattr(os.path, "lexists", lambda path: exists(Path(path).with_name(Path(path).name.lower())))
    problem, _ = await examine(root)
    assert re.search("ignores case.*SMB.*`protocol: nfs`", problem)


async def test_bucket_that_cannot_rename_is_named(root, volume, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    volume(MOUNTPOINT)
    monkeypatch.setattr(rehearsal, "rename_no_replace", refuse)
    problem, _ = await examine(root)
    assert re.search("trial cleanup.*the volume is a bucket", problem)


async def test_read_only_volume_names_read_only(root, mounts):
    mounts.memory(root, "ro")
    problem, _ = await examine(root)
    assert f"the volume at {root} is read-only; remove `readOnly`" in problem
    with pytest.raises(HostError, match="remove `readOnly`"):
        HostRoot(str(root), "scratch").open()


async def test_missing_root_names_volume_mounts(root):
    root.rmdir()
    problem, _ = await examine(root)
    assert "`volumeMounts`, with a `mountPath`" in problem


async def test_i16_empty_dir_of_a_replaced_pod_is_named(root, mounts):
    assert await examine(root) == ("", "")
    mounts.memory(root)
    problem, _ = await examine(root)
    assert re.search("lost its marker.*ReadWriteMany.*`emptyDir`.*`touch .*`kubectl exec`", problem)


@pytest.mark.parametrize("line", [nfs_line(["hard"]), BLOB_NFS, GCSFUSE])
async def test_no_word_of_kubernetes_outside_a_pod(root, volume, monkeypatch, line):
    monkeypatch.delenv(POD_VARIABLE)
    volume(line)
    said = "".join(await examine(root))
    assert said
    assert not re.search(KUBERNETES_WORDS, said)


@pytest.mark.parametrize(
    ("line", "folder", "storage"),
    [
        ("", "", "the container's own file system"),
        ("ext4 /dev/sda1 rw", "/var/lib/kubelet/pods/7/volumes/kubernetes.io~empty-dir/files", "an `emptyDir`"),
        ("tmpfs tmpfs rw", "/", "an `emptyDir`"),
        ("ext4 /dev/sdb rw", "/", ""),
        (CEPHFS, "/", ""),
    ],
)
def test_root_that_only_one_pod_sees_warns_if_there_are_others(root, volume, tmp_path, line, folder, storage):
    def check(host):
        ports = {"api": 7102, "http": 7202, "raft": 7302, "peer": 7502}
        other = "".join(f'{name} = "{host}:{port}"\n' for name, port in ports.items())
        rest = f'[raft]\ninsecure_plaintext = true\n[access]\nmode = "off"\n[handlers.file]\nroots = ["{root}"]\n'
        settings = load(tmp_path, f'{MINIMAL}[[cluster.members]]\nid = "n2"\n{other}{rest}').settings
        return [*find_private_root_warnings(settings)]

    volume(line, folder)
    warnings = check("n2.example.com")
    assert [f"is in {storage}," in each for each in warnings] == [True] * bool(storage)
    assert check("127.0.0.1") == []


# -- Users and groups --------------------------------------------------------------------------------------------------


def evaluate_as_bob(root, module, expression):
    """Bob has no entry in /etc/passwd, and sees the root as a volume at /mnt."""
    source = f"from garbagetruck.cluster.handlers.file.{module} import *; print({expression})"
    command = as_user(BOB, [sys.executable, "-c", source], [(root, "/mnt")])
    said = subprocess.run(command, check=True, capture_output=True, text=True, cwd="/").stdout
    assert not re.search(NOT_IN_A_POD, said)
    return said


@needs_root
@pytest.mark.parametrize(
    ("owner", "mode", "remedy"),
    [
        ((0, 0), 0o755, "belongs to 0:0 and has the mode 755; set `securityContext.fsGroup`"),
        ((ANN, GROUP), 0o700, f"set `securityContext.runAsUser: {ANN}`"),
        ((ANN, GROUP), 0o2770, f"add {GROUP} to the pod's `securityContext.supplementalGroups`"),
    ],
)
def test_root_of_another_user_names_the_security_context(root, owner, mode, remedy):
    os.chown(root, *owner)
    root.chmod(mode)
    assert remedy in evaluate_as_bob(root, "roots", "check_root('/mnt', Markers())")


@needs_root
def test_root_inside_a_closed_volume_names_the_security_context(root):
    (root / "uploads").mkdir()
    os.chown(root, ANN, GROUP)
    root.chmod(0o700)
    said = evaluate_as_bob(root, "roots", "find_root_problem('/mnt/uploads').text")
    assert f"set `securityContext.runAsUser: {ANN}`" in said


@needs_root
@pytest.mark.parametrize(
    ("group", "remedy"),
    [
        (BOB, f"run `chmod g+rwx /mnt/tus` in a container with this volume and `runAsUser: {ANN}`"),
        (GROUP, f"add {GROUP} to this pod's `securityContext.supplementalGroups`"),
    ],
)
def test_folder_of_another_user_is_opened_without_sudo(root, group, remedy):
    root.chmod(0o777)
    (root / "tus").mkdir(0o755)
    os.chown(root / "tus", ANN, group)
    assert remedy in evaluate_as_bob(root, "permissions", "add_permission_advice(DENIED, '/mnt', 'tus/file')")


# -- The rest of the configuration -------------------------------------------------------------------------------------

HTTP = '[handlers.http]\nbase_url = "https://service.example.com/"\nheaders = {{ Authorization = {} }}'
KUBERNETES = """[handlers.kubernetes]
cluster = "c"
verify_cluster = false
kinds = ["pods"]
namespaces = ["n"]
label = "a=b"
server = "https://127.0.0.1:1"
service_account = "/nonexistent/serviceaccount"
"""


@pytest.mark.parametrize(
    ("table", "remedy"),
    [
        (HTTP.format('{ env = "TOKEN" }'), "the container's `env`, with `valueFrom.secretKeyRef`"),
        (HTTP.format('{ file = "/nonexistent/token" }'), "a Secret or ConfigMap in the container's `volumeMounts`"),
        ("[handlers.queue]", "set the container's `image`"),
        (KUBERNETES, "`automountServiceAccountToken: true`"),
    ],
    ids=["variable", "file", "plug-in", "token"],
)
def test_what_the_pod_lacks_is_named(tmp_path, table, remedy):
    (tmp_path / "node.toml").write_text(f"{MINIMAL}{table}\n")
    (problem,) = check_configuration(tmp_path / "node.toml", {}, {}, warn=print)
    assert remedy in str(problem)


def test_missing_extra_names_the_image():
    with pytest.raises(HandlerSettingsError, match="`image` to one that was built with the extra `s3`"):
        require_extra("bucket", "no_such_library", "s3")


@pytest.mark.parametrize(("options", "remedy"), [("ro", "`readOnly`"), ("nr_inodes=1", "requests.storage`")])
def test_data_folder_that_cannot_be_written_is_named(root, mounts, options, remedy):
    mounts.memory(root, options)
    with pytest.raises(IdentityError, match=remedy):
        DataFolder(root / "node").open(cluster_id="tests", node_id="n1", bootstrap_disk_id="disk")


def test_user_without_a_name_is_asked_for_a_role(tmp_path, monkeypatch, closed_port):
    for name in ("PGUSER", "LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    storage = f'[storage]\nkind = "postgres"\ndsn = "postgresql://127.0.0.1:{closed_port}/backups"\n'
    (tmp_path / "node.toml").write_text(MINIMAL + storage)
    (problem,) = check_configuration(tmp_path / "node.toml", {}, {}, warn=print)
    assert "No username" in str(problem)


async def test_missing_right_names_the_binding(tmp_path):
    async def deny(request):
        if request.method == "POST":
            return web.json_response({"status": {"allowed": False}})
        return web.json_response({"resources": [{"name": "pods", "namespaced": True}]})

    openssl = [program("openssl"), "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=api"]
    openssl += ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "api.key", "-out", "api.pem"]
    await asyncio.to_thread(subprocess.run, openssl, cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "ca.crt").symlink_to("api.pem")
    (tmp_path / "token").write_text("token")
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", deny)
    server = Server(application)
    await server.start_server(ssl=serving(tmp_path, "api"))
    options = tomllib.loads(KUBERNETES)["handlers"]["kubernetes"]
    options |= {"server": str(server.make_url("")), "service_account": str(tmp_path)}
    try:
        (problem,) = await make_kubernetes_handler_factory(run_directly)(options, "k").find_all_problems()
    finally:
        await server.close()
    assert "a Role, and a RoleBinding for this pod's `serviceAccountName`" in problem
