"""Keys with each restriction: a release makes them, and a later program must keep to them."""

from pykit.waiting import Failure

from .cluster import LIMITS, StoredCluster

DAYS_MAX = 36_500
RESTRICTIONS = {
    "plain": "",
    "reader": "--read-only",
    "bound": "--path=/early/many",
    "user": "--uid=1234 --gid=5678",
    "squashed": "--squash-root",
    "revoked": "",
}


def make_keys(cluster: StoredCluster) -> None:
    # `keys init` makes the keys of the admin and of the servers for only five years.
    cluster.run(f"keys renew --days={DAYS_MAX}")
    for name, flags in RESTRICTIONS.items():
        cluster.run(f"keys client {name} --days={DAYS_MAX} {flags}")
    cluster.insist("keys revoke revoked")
    if cluster.level >= LIMITS:
        cluster.run("keys limit plain --requests=7777")


def check_keys(cluster: StoredCluster) -> None:
    """The servers and the admin use stored keys too, so every other command tests those."""

    def allow(name: str, words: str) -> str:
        return cluster.run(words, "--key", cluster.key(name))

    def refuse(name: str, words: str, reason: str) -> None:
        cluster.expect_refusal(reason, words, "--key", cluster.key(name))

    allow("plain", "fs mkdir /by-plain")
    refuse("plain", "cluster label other", "admin")

    allow("reader", "fs cat /early/blocks")
    refuse("reader", "fs mkdir /by-reader", "EROFS")

    allow("bound", "fs cat /early/many/3")
    refuse("bound", "fs cat /early/small", "EACCES")

    # Only root and the user 1234 may read this file, and only root may change its directory.
    allow("user", "fs cat /early/cut")
    refuse("user", "fs mkdir /early/by-user", "EACCES")
    allow("squashed", "fs cat /early/small")
    refuse("squashed", "fs cat /early/cut", "EACCES")
    refuse("squashed", "fs mkdir /early/by-squashed", "EACCES")

    refuse("revoked", "fs ls /", "revoked")
    if cluster.level >= LIMITS and "7777" not in cluster.run("keys list --json"):
        raise Failure("the limit of a key is gone")

    # The stored authority signs a key that the servers accept.
    cluster.run("keys renew reader")
    allow("reader", "fs ls /")
