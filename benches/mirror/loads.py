"""The loads of a disaster. Each is a process, and dies with its side."""

import itertools
import subprocess
import sys
import time
from pathlib import Path

from pykit.waiting import Failure

TOKEN_COUNT = 40
DIR_COUNT = 5


def token(root: Path, number: int, turn: int) -> Path:
    return root / f"{(number + turn) % DIR_COUNT}/{number}.{turn}"


def make_tokens(root: Path) -> None:
    for number in range(DIR_COUNT):
        (root / str(number)).mkdir(parents=True)
    for number in range(TOKEN_COUNT):
        token(root, number, 0).write_text(str(number))


def renames_done(root: Path) -> int:
    """The tokens move in turn. Fails unless the tree is that after some number of renames."""
    found = set(root.glob("*/*"))
    done = sum(int(path.suffix[1:]) for path in found)
    turn, moved = divmod(done, TOKEN_COUNT)
    wanted = {token(root, number, turn + (number < moved)) for number in range(TOKEN_COUNT)}
    if found != wanted:
        raise Failure(f"the tree is no moment of the renames: {sorted(map(str, found ^ wanted))[:6]}")
    if wrong := [path for path in found if path.read_text() != path.stem]:
        raise Failure(f"tokens have wrong contents: {wrong[:6]}")
    return done


def rename(root: Path) -> None:
    for step in itertools.count(renames_done(root)):
        turn, number = divmod(step, TOKEN_COUNT)
        token(root, number, turn).rename(token(root, number, turn + 1))
        time.sleep(0.01)


def commit(ledger: Path) -> None:
    """A line of the ledger has the id of a row, and a time after the acknowledgement of its commit."""
    command = ("psql", "--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1")
    psql = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
    assert psql.stdin and psql.stdout
    with ledger.open("a", buffering=1) as lines:
        while True:
            row = time.time_ns()
            psql.stdin.write(f"insert into commits values ({row}) returning id;\n")
            if psql.stdout.readline() != f"{row}\n":
                raise Failure("a commit has failed")
            lines.write(f"{row} {time.time_ns()}\n")
            time.sleep(0.02)


if __name__ == "__main__":
    {"rename": rename, "commit": commit}[sys.argv[1]](Path(sys.argv[2]))
