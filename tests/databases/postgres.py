"""PostgreSQL under pgbench. Any error ends pgbench or the server."""

import os
import pwd
import shlex
import signal
from pathlib import Path

from pykit.processes import attempt, run
from pykit.waiting import PATIENCE, Failure, until

from .load import Load

USER = pwd.getpwnam("nobody")
AS_USER = ("setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups")
SOCKETS = Path("/run/postgresql")
# System V memory ends with the namespaces of the test, unlike files in /dev/shm.
SETTINGS = ("--listen_addresses=", "--restart_after_crash=off", "--dynamic_shared_memory_type=sysv")
SUMS = """select (select coalesce(sum(delta), 0) from pgbench_history)
    union select sum(abalance) from pgbench_accounts
    union select sum(tbalance) from pgbench_tellers
    union select sum(bbalance) from pgbench_branches"""


def query(text: str) -> list[str]:
    return run("psql", "--no-psqlrc", "--no-align", "--tuples-only", "-F", " ", "-c", text).splitlines()


def initialise(directory: Path, *options: str) -> None:
    """Creates a database, and directs the clients of this process to its server."""
    # The caller's variables may name a real database.
    for name in [name for name in os.environ if name.startswith("PG")]:
        del os.environ[name]
    os.environ.update(PGHOST=str(SOCKETS), PGUSER=USER.pw_name, PGDATABASE="postgres")
    for owned in (SOCKETS, directory):
        owned.mkdir(exist_ok=True)
        os.chown(owned, USER.pw_uid, USER.pw_gid)
    run(*AS_USER, "initdb", "--data-checksums", "--no-locale", *options, directory)


def server_command(directory: Path) -> tuple[str, ...]:
    return (*AS_USER, "postgres", f"-D{directory}", f"-k{SOCKETS}", *SETTINGS)


class Postgres(Load):
    def __init__(self, logs: Path, mount: Path, scale: int, *settings: str) -> None:
        super().__init__("postgres", logs, mount)
        self.scale, self.settings = scale, settings
        self._log_start = 0

    def directory(self) -> Path:
        return self.mount / self.name

    def create(self) -> None:
        initialise(self.directory())
        self._serve()
        run("pgbench", "--initialize", f"--scale={self.scale}")
        query("create extension amcheck")
        query("checkpoint")

    def recover(self) -> None:
        self._serve()
        run("pg_amcheck", "--heapallindexed", "--schema=public")
        if len(sums := query(SUMS)) != 1:
            raise Failure(f"the balances and the history of pgbench have different sums: {sums}")
        self.expect_stored(query("select tid, aid, delta from pgbench_history"))

    def write(self) -> None:
        script = self.log.with_suffix(".sql")
        usual = run("sh", "-c", "pgbench --show-script=tpcb-like 2>&1")
        script.write_text(f"{usual}\\shell echo :tid :aid :delta >> {shlex.quote(str(self.ledger))}\n")
        # With the latency limit, pgbench does not catch up after a pause.
        self.bench("--client=4", "--rate=20", "--latency-limit=1000", f"--file={script}")

    def bench(self, *options: str) -> None:
        # The vacuum would empty the history.
        self.spawn("pgbench", "--no-vacuum", "--protocol=prepared", f"--time={10**8}", *options)

    def expect_running(self) -> None:
        super().expect_running()
        # pgbench goes on while any of its clients does, and the server repeats a failed checkpoint.
        for line in self.log.read_bytes()[self._log_start :].decode(errors="replace").splitlines():
            if "pgbench: error" in line or "ERROR:" in line:
                raise Failure(f"{self.log}: {line}")

    def _serve(self) -> None:
        self._log_start = self.log.stat().st_size if self.log.exists() else 0
        command = (*server_command(self.directory()), *self.settings)
        # At SIGQUIT, the server ends without a checkpoint, but only after all its children.
        self.spawn(*command, killed_by=signal.SIGQUIT)
        until(f"PostgreSQL, whose log is {self.log}", self._is_ready, PATIENCE)

    def _is_ready(self) -> bool:
        self.expect_running()
        return attempt("pg_isready").returncode == 0
