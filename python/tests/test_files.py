"""Tests of files, errors, processes and signals."""

import io
import multiprocessing
import os
import pickle
import random
import re
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fsspec
import pytest

ROOT = Path(__file__).parents[2]


def command(*words):
    """Runs `pohmelfs fs`, to use the cluster through a second client."""
    return subprocess.check_output([os.environ["POHMELFS_BIN"], "fs", *words])


def test_the_programs_of_the_manual_work(fs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sales.csv").write_text("town,amount\nOslo,3\n")
    for program in re.findall(r"```python\n(.*?)```", (ROOT / "docs/reference/python.md").read_text(), re.S):
        exec(program.replace("host1:7000,host2:7000", fs.cluster), {})
    assert command("cat", "/data/sales.csv") == Path("sales.csv").read_bytes()


def test_the_key_argument_overrides_the_environment_variable(home, monkeypatch):
    key = os.environ["POHMELFS_KEY"]
    monkeypatch.setenv("POHMELFS_KEY", "/no/such.key")
    with pytest.raises(ValueError, match="key file /no/such"):
        fsspec.filesystem("pohmelfs", skip_instance_cache=True)
    assert fsspec.filesystem("pohmelfs", key=Path(key)).isdir(home)


def test_random_calls_give_the_results_of_a_local_file(fs, home, tmp_path):
    dice = random.Random(1)
    with fs.open(f"{home}/f", "w+b") as ours, open(tmp_path / "f", "w+b") as local:
        for _ in range(200):
            count = dice.randrange(dice.choice([10, 600_000]))
            call = dice.choice(["read", "readline", "write", "write", "seek", "truncate"])
            argument = dice.randbytes(count) if call == "write" else count
            assert getattr(ours, call)(argument) == getattr(local, call)(argument)
            assert ours.tell() == local.tell()
    assert command("cat", f"{home}/f") == (tmp_path / "f").read_bytes()


def test_another_client_sees_a_large_write_after_the_flush(fs, home):
    data = os.urandom(9_000_001)
    with fs.open(f"{home}/f", "wb") as file:
        assert file.write(data) == len(data)
        file.flush()
        assert command("cat", f"{home}/f") == data
    assert fs.cat_file(f"{home}/f") == data
    assert fs.cat_file(f"{home}/f", -10, -2) == data[-10:-2]


def test_appends_of_several_threads_are_all_kept(fs, home):
    def append(number):
        with fs.open(f"{home}/log", "a") as file:
            file.write(f"{number}\n")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(append, range(40)))
    assert sorted(map(int, fs.cat(f"{home}/log").split())) == list(range(40))


def test_a_file_that_is_open_at_the_exit_is_flushed(fs, home):
    program = f"import fsspec; f = fsspec.filesystem('pohmelfs').open('{home}/f', 'w'); f.write('kept')"
    subprocess.run([sys.executable, "-c", program], check=True, umask=0o077)
    assert fs.cat(f"{home}/f") == b"kept"
    assert fs.info(f"{home}/f")["mode"] == 0o100600


def test_forked_children_connect_by_themselves(fs, home):
    fork = multiprocessing.get_context("fork")
    files = {f"{home}/{number}": os.urandom(10_000) for number in range(3)}
    children = [fork.Process(target=fs.pipe_file, args=file) for file in files.items()]
    for child in children:
        child.start()
    for child in children:
        child.join()
    assert fs.cat(f"{home}/*") == files


def test_a_transaction_changes_files_only_if_it_succeeds(fs, home):
    with fs.transaction:
        fs.pipe(f"{home}/f", b"first")
        assert not fs.exists(f"{home}/f")
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(f"{home}/f", b"second")
        raise KeyError
    assert fs.cat(home + "/*") == {f"{home}/f": b"first"}


def test_rm_and_mv_touch_only_what_they_were_given(fs, home):
    odd = os.fsdecode(b"\xff")
    fs.pipe({f"{home}/{name}": b"x" for name in ("a1", "a[1]", odd)})
    fs.mkdir(f"{home}/tree")
    command("ln", "-s", home, f"{home}/tree/up")
    fs.mv(f"{home}/tree", f"{home}/moved")
    assert fs.find(f"{home}/moved") == [f"{home}/moved/up"]
    fs.rm([f"{home}/moved", f"{home}/a[1]"], recursive=True)
    assert fs.ls(home, detail=False) == [f"{home}/a1", f"{home}/{odd}"]


@pytest.mark.parametrize("mode", [0o600, 0o775])
def test_a_transaction_keeps_the_mode_and_its_temporary_file_is_private(fs, home, mode):
    fs.pipe(f"{home}/f", b"old")
    fs._connection.chmod(f"{home}/f", mode)
    with fs.transaction:
        fs.pipe(f"{home}/f", b"new")
        assert [info["mode"] & 0o777 for info in fs.ls(home)] == [0o600, mode]
    assert (fs.cat(f"{home}/f"), fs.info(f"{home}/f")["mode"] & 0o777) == (b"new", mode)


@pytest.mark.parametrize(
    ("source", "target", "outcome"),
    [
        (["a"], ["c"], "c/f b/f g"),
        (["a", "g"], "c", "c/a/f b/f c/g"),
        (["a", "a/f"], "c", "c/a/f b/f g"),
        ("*", "b/", "b/a/f b/f b/g"),
        ("*", "old/", "old/a/f old/b/f old/g"),
        ("a/*", "a/", "a/f b/f g"),
        ("*/f", "c/", ValueError),
        ("*", "b/below/", ValueError),
        (["a/f", "g"], ["c"], ValueError),
        (["a/f", "g"], ["g", "a/f"], ValueError),
        (["a/f", "g"], ["a/../g", "c"], FileExistsError),
        (["a", "none"], "c", FileNotFoundError),
    ],
)
def test_mv_of_lists_and_patterns_renames_or_refuses(fs, home, source, target, outcome):
    def at(names):
        return f"{home}/{names}" if isinstance(names, str) else [at(name) for name in names]

    paths = at(["a/f", "b/f", "g"])
    fs.pipe(dict.fromkeys(paths, b"x"))
    inodes = [fs.info(path)["ino"] for path in paths]
    if isinstance(outcome, str):
        fs.mv(at(source), at(target), recursive=True)
        paths = at(outcome.split())
    else:
        with pytest.raises(outcome):
            fs.mv(at(source), at(target), recursive=True)
    assert fs.find(home) == sorted(paths)
    assert [fs.info(path)["ino"] for path in paths] == inodes


def test_a_url_of_another_cluster_is_refused(fs, home):
    path = f"{home}/f"
    fs.pipe(path, b"kept")
    with socket.create_server(("127.0.0.1", 0)) as server:
        other = f"127.0.0.1:{server.getsockname()[1]}"
        url, new = f"pohmelfs://{other}{path}", f"pohmelfs://{other}{home}/new/f"
        for call in [
            lambda: fs.rm([path, url]),
            lambda: fs.cat(url),
            lambda: fs.exists(url),
            lambda: fs.open(url, "wb"),
            lambda: fs.mkdir(new),
            lambda: fs.mv(path, new),
            lambda: fs.cp(path, new),
            lambda: fs.put([__file__], [new]),
        ]:
            with pytest.raises(ValueError, match="names no server"):
                call()
        assert fs.cat(f"pohmelfs://{other},{fs.cluster}{path}") == b"kept"
    assert fs.ls(home, detail=False) == [path]


def test_mistakes_raise_the_usual_errors_and_lose_nothing(fs, home):
    path = f"{home}/f"
    fs.pipe(path, b"kept")
    for error, text, call in [
        (FileNotFoundError, "/none", lambda: fs.open(f"{home}/none")),
        (FileExistsError, path, lambda: fs.open(path, "xb")),
        (IsADirectoryError, home, lambda: fs.rm(home)),
        (NotADirectoryError, path, lambda: fs.ls(f"{path}/below")),
        (OSError, "same file", lambda: fs.cp_file(path, path)),
        (io.UnsupportedOperation, "write", lambda: fs.open(path).write(b"x")),
        (ValueError, "invalid mode", lambda: fs.open(path, "rw")),
        (ValueError, "three slashes", lambda: fsspec.open("pohmelfs://data/t.csv")),
        (ValueError, "HOST:PORT", lambda: fsspec.filesystem("pohmelfs", cluster="no port")),
        (ValueError, "timeout", lambda: fsspec.filesystem("pohmelfs", timeout=-1)),
    ]:
        with pytest.raises(error, match=text):
            call()
    fs.touch(path, truncate=False)
    assert fs.cat(path) == b"kept"


def test_an_outage_is_not_taken_for_a_missing_file(home):
    def cluster(action):
        directory = os.environ["TEST_CLUSTER_DIR"]
        subprocess.run([ROOT / "scripts/cluster", "--dir", directory, action, "meta-1"], check=True)

    # The timeout also bounds the connection, which waits for a commit on a disk that may be busy.
    fs = fsspec.filesystem("pohmelfs", timeout=5)
    cluster("pause")
    try:
        with pytest.raises(TimeoutError):
            fs.exists(home)
        with pytest.raises(TimeoutError):
            list(fs.walk(home))
    finally:
        cluster("resume")


def test_ctrl_c_ends_a_call_that_waits():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(60)
        program = (
            "import pohmelfs, signal; signal.signal(signal.SIGINT, signal.default_int_handler);"
            f"pohmelfs.PohmelFileSystem('127.0.0.1:{silent.getsockname()[1]}')"
        )
        child = subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE, text=True)
        with silent.accept()[0]:
            child.send_signal(signal.SIGINT)
            errors = child.communicate()[1]
    assert "KeyboardInterrupt" in errors
    assert "TimeoutError" not in errors


def test_threads_share_a_session_but_no_transaction(fs) -> None:
    with ThreadPoolExecutor(1) as pool, fs.transaction:
        other = pool.submit(fsspec.filesystem, "pohmelfs", timeout=29).result()
        assert not other._intrans
    assert other._connection is fsspec.filesystem("pohmelfs", timeout=29)._connection
    assert other._connection is not type(fs)(timeout=29, skip_instance_cache=True)._connection


def test_a_pickled_reader_goes_on_at_its_position(fs, home: str) -> None:
    fs.pipe(f"{home}/f", b"hello")
    with fs.open(f"{home}/f") as file:
        file.read(1)
        assert pickle.loads(pickle.dumps(file)).read() == file.read() == b"ello"
    with fs.open(f"{home}/f", "wb") as file, pytest.raises(TypeError):
        pickle.dumps(file)
