"""put and get change their target in one step, keep holes, and keep secrets."""

import json
import os
import tempfile
from pathlib import Path

import pytest
from fsspec.callbacks import Callback
from test_files import command


class Interrupt(Callback):
    def relative_update(self, inc: int = 1) -> None:
        if self.value:
            raise KeyboardInterrupt
        self.value += inc


def test_an_interrupted_copy_leaves_the_old_file(fs, home: str, tmp_path: Path) -> None:
    files = {"old": b"old", "new": os.urandom(5 << 20)}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
        fs.put_file(tmp_path / name, f"{home}/{name}")
    with pytest.raises(KeyboardInterrupt):
        fs.put_file(tmp_path / "new", f"{home}/old", callback=Interrupt())
    with pytest.raises(KeyboardInterrupt):
        fs.get_file(f"{home}/new", tmp_path / "old", callback=Interrupt())
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == files
    assert {Path(path).name: data for path, data in fs.cat(f"{home}/*").items()} == files


def test_a_private_sparse_tree_stays_private_and_sparse(fs, home: str, tmp_path: Path) -> None:
    tree, back = tmp_path / "tree", tmp_path / "back"
    tree.mkdir(0o700)
    with open(tree / "f", "wb") as file:
        file.seek(8 << 20)
        file.write(os.urandom(9000))
        file.truncate(16 << 20)
    (tree / "f").chmod(0o400)
    for _ in range(2):
        fs.put(f"{tree}/", f"{home}/tree", recursive=True)
        fs.get(f"{home}/tree/", str(back), recursive=True)
    assert (back / "f").read_bytes() == (tree / "f").read_bytes()
    assert json.loads(command("stat", "--json", f"{home}/tree/f"))["used"] < 1 << 20
    assert (back / "f").stat().st_blocks < 2048
    assert [path.stat().st_mode & 0o777 for path in (back, back / "f")] == [0o700, 0o600]
    fs.cp(f"{home}/tree", f"{home}/again", recursive=True)
    assert fs.info(f"{home}/again")["mode"] & 0o777 == 0o700


def test_pipes_are_read_and_written(fs, home: str) -> None:
    fs.pipe(f"{home}/a", b"text")
    reading, writing = os.pipe()
    fs.get_file(f"{home}/a", f"/dev/fd/{writing}")
    os.close(writing)
    fs.put_file(f"/dev/fd/{reading}", f"{home}/b")
    os.close(reading)
    assert fs.cat(f"{home}/b") == b"text"


def test_put_tells_of_a_linked_directory_that_it_leaves_out(fs, home: str, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(Path(__file__).parent)
    with pytest.warns(UserWarning, match="link is a symlink"):
        fs.put(str(tmp_path), f"{home}/tree", recursive=True)


def test_get_fills_an_empty_file_that_the_caller_holds_open(fs, home: str, tmp_path: Path) -> None:
    data = os.urandom(5 << 20)
    fs.pipe(f"{home}/a", data)
    with tempfile.NamedTemporaryFile(dir=tmp_path) as file:
        with pytest.raises(KeyboardInterrupt):
            fs.get_file(f"{home}/a", file.name, callback=Interrupt())
        assert file.read() == b""
        fs.get(f"{home}/a", file.name)
        assert file.read() == data


def test_a_private_file_stays_so_in_a_transaction_and_with_compression(fs, home: str, tmp_path: Path) -> None:
    (tmp_path / "a").touch(0o600)
    (tmp_path / "a").write_bytes(b"text")
    with fs.transaction:
        fs.put_file(tmp_path / "a", f"{home}/a")
    fs.put_file(tmp_path / "a", f"{home}/a.gz", compression="gzip")
    fs.get_file(f"{home}/a.gz", tmp_path / "b", compression="gzip")
    assert [info["mode"] & 0o777 for info in fs.ls(home)] == [0o600, 0o600]
    assert ((tmp_path / "b").read_bytes(), (tmp_path / "b").stat().st_mode & 0o777) == (b"text", 0o600)
