"""How the kernels are compiled, stored and loaded."""

import os
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import ray_gossip
from ray_gossip.swarm.codec import kernel_cache
from ray_gossip.swarm.codec.kernel_cache import FOLDER_VARIABLE, KernelCache
from ray_gossip.system.linux import open_process_exit_fd

IMPORT = "from ray_gossip.swarm.codec.kernel_cache import CACHE"


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    folder = tmp_path_factory.mktemp("kernels")
    assert KernelCache(folder).wait()
    return folder


@pytest.fixture
def warm(compiled, tmp_path):
    return shutil.copytree(compiled, tmp_path / "warm")


def find_compilers(parent=None):
    children = [each for each in psutil.Process(parent).children() if each.status() != psutil.STATUS_ZOMBIE]
    return [each for each in children if "ray_gossip.swarm.codec.kernel_cache" in each.cmdline() or not each.cmdline()]


@pytest.mark.thorough
def test_warm_cache_gives_kernels_at_once(warm):
    assert KernelCache(warm).get() is not None


@pytest.mark.thorough
def test_peers_of_a_node_share_one_compiler_and_do_not_wait_for_it(tmp_path):
    caches = [KernelCache(tmp_path) for _ in range(3)]
    assert [each.get(may_compile=True) for each in caches] == [None] * 3
    assert len(find_compilers()) == 1
    assert all(each.wait() for each in reversed(caches))
    assert not find_compilers()


@pytest.mark.thorough
def test_other_peer_takes_over_from_killed_compiler(tmp_path):
    first = KernelCache(tmp_path)
    first.get(may_compile=True)
    (compiler,) = find_compilers()
    compiler.kill()
    assert not first.wait()
    assert first.failure == "the compiler failed: exit code -9"
    assert KernelCache(tmp_path).wait()


@pytest.mark.thorough
def test_damaged_file_is_compiled_again(warm):
    (file,) = warm.glob("*.bin")
    file.write_bytes(file.read_bytes()[:-100])
    cache = KernelCache(warm)
    assert cache.get() is None
    assert cache.wait()


def test_nodes_with_different_cpus_write_to_one_folder_at_once(tmp_path, monkeypatch):
    def replace_after_other_node(partial, target):
        monkeypatch.undo()
        kernel_cache._write_code(tmp_path / "arm.bin", b"for arm")
        partial.replace(target)

    monkeypatch.setattr(Path, "replace", replace_after_other_node)
    kernel_cache._write_code(tmp_path / "x86.bin", b"for x86")
    stored = {file.name: file.read_bytes()[-7:] for file in tmp_path.iterdir()}
    assert stored == {"arm.bin": b"for arm", "x86.bin": b"for x86"}


def test_code_of_another_cpu_is_not_loaded_under_this_cpus_name(warm, monkeypatch):
    (file,) = warm.glob("*.bin")
    other_node = os.uname_result([*os.uname()[:4], "riscv64"])
    monkeypatch.setattr(os, "uname", lambda: other_node)
    file.rename(warm / kernel_cache._file_name())
    cache = KernelCache(warm)
    assert (cache.get(), cache.failure) == (None, None)


@pytest.mark.parametrize("flaw", ["folder", "file", "link", "owner"])
def test_code_that_another_user_could_have_written_is_not_loaded(warm, tmp_path, monkeypatch, flaw):
    if flaw == "link":
        warm.symlink_to(warm.rename(tmp_path / "target"))
    elif flaw == "owner":
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    else:
        (warm if flaw == "folder" else next(warm.glob("*.bin"))).chmod(0o777)
    cache = KernelCache(warm)
    assert not cache.wait()
    assert FOLDER_VARIABLE in cache.failure


def test_missing_llvm_is_reported(warm, monkeypatch):
    monkeypatch.setitem(sys.modules, "llvmlite", None)
    cache = KernelCache(warm)
    assert not cache.wait()
    assert "llvmlite" in cache.failure


@pytest.mark.thorough
@pytest.mark.parametrize("is_changed", [False, True])
def test_uploaded_sources_find_the_kernels_unless_they_differ(warm, tmp_path, is_changed):
    package = Path(ray_gossip.__file__).parent
    shutil.copytree(package, tmp_path / "ray_gossip", ignore=shutil.ignore_patterns("*.pyc"), copy_function=shutil.copy)
    with (tmp_path / "ray_gossip/swarm/codec/kernels.py").open("a") as source:
        source.write("\n" if is_changed else "")
    command = [sys.executable, "-c", f"{IMPORT}; print(CACHE.get() is None, CACHE.failure)"]
    environment = os.environ | {FOLDER_VARIABLE: str(warm), "HOME": "/nonexistent"}
    assert subprocess.check_output(command, cwd=tmp_path, env=environment, text=True) == f"{is_changed} None\n"


@pytest.mark.thorough
@pytest.mark.parametrize("is_killed", [False, True])
def test_compiler_ends_with_its_peer(tmp_path, is_killed):
    command = [sys.executable, "-uc", f"{IMPORT}; print(CACHE.get(may_compile=True)); input()"]
    environment = os.environ | {FOLDER_VARIABLE: str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as peer:
        peer.stdout.readline()
        (compiler,) = find_compilers(peer.pid)
        ended = open_process_exit_fd(compiler.pid)
        if is_killed:
            peer.send_signal(signal.SIGKILL)
        peer.communicate(b"\n")
    assert select.select([ended], [], [], 30)[0]
    os.close(ended)
    assert not [*tmp_path.glob("*.bin")]
