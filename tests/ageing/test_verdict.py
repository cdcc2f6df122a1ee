"""Each part of the verdict can fail, and passes what a healthy cluster does."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from pykit.waiting import Failure

from . import audit, files, verdict


def growth(name: str, value: Callable[[int], float]) -> list[str]:
    return list(verdict.growth([{"day": day, name: value(day)} for day in range(360)]))


def test_a_slow_leak_is_growth_even_below_a_sawtooth() -> None:
    assert growth("descriptors/x", lambda day: 40 + day // 30) == [
        "descriptors/x keeps growing: 43.0, 46.0, 49.0"
    ]
    assert growth("heap/x", lambda day: 30 + day % 10 + day / 30)
    assert growth("memory/x", lambda day: 30 + day % 10 + day / 8)
    assert growth("table/31", lambda day: day // 3)


def test_warming_up_a_single_step_and_peaks_are_no_growth() -> None:
    assert not growth("memory/x", lambda day: min(day, 100))
    assert not growth("memory/x", lambda day: 30 if day < 200 else 60)
    assert not growth("blocks/x", lambda day: 100 + (day if day % 5 == 0 else 0))


def test_a_rising_load_excuses_a_fuller_trash_but_no_descriptors() -> None:
    samples = [dict.fromkeys((verdict.PACE, "table/37", "descriptors/x"), 100.0 + day) for day in range(360)]
    assert [line.split()[0] for line in verdict.growth(samples)] == ["descriptors/x"]


def is_quick(millis: Callable[[int], float], days: range = range(0, 360, 2)) -> bool:
    samples = [{"call/x": millis(day)} if day in days else {} for day in range(360)]
    [(_, holds)] = verdict.speeds(samples)
    return holds


def test_a_call_may_wait_for_faults_but_not_slow_down() -> None:
    assert is_quick(lambda day: 9000 if day > 240 and day % 5 == 0 else 3)
    assert is_quick(lambda day: 9 - day / 60)
    assert not is_quick(lambda day: 3 + day / 100)
    assert not is_quick(lambda day: 3, days=range(200)), "the calls have stopped"


@pytest.mark.parametrize(
    ("name", "sound", "leaking"),
    [("lag/x", 60, 400), ("groups/x", 24, 35), ("quarantine/x", 300, 1000), ("lapsed/x", 283, 640)],
)
def test_what_faults_leave_has_a_limit(name: str, sound: int, leaking: int) -> None:
    for value, count in ((sound, 0), (leaking, 1)):
        assert len(list(verdict.excess([{"day": 360, verdict.FAULTS: 72, name: value}] * 2))) == count


def test_new_kinds_of_records_must_appear_and_go() -> None:
    sample = dict.fromkeys((*verdict.EXERCISED, "table/waivers"), 1.0)
    assert list(verdict.unexercised([{}])) and not list(verdict.unexercised([{}, sample]))
    assert len(list(verdict.leftovers({}, sample))) == len(sample)


def test_one_block_or_inode_is_a_leftover() -> None:
    new = {"table/02": 1.0}
    assert not list(verdict.leftovers(new, new))
    assert list(verdict.leftovers(new, {"table/02": 2, "blocks/fast tier": 0.004})) == [
        "0.004 MiB of blocks in the fast tier",
        "2 records in table 02",
    ]
    assert list(verdict.leftovers(new, {verdict.FAR_RECORDS: 360}))


@pytest.mark.parametrize(
    ("fsynced", "message"),
    [
        ({"a": b"abd"}, "differs at byte 2"),
        ({"a": b"abcd"}, "differs at byte 3"),
        ({"a": b"abc", "b": b""}, "lacks files"),
        ({}, "has unexpected files"),
    ],
)
def test_any_difference_of_a_tree_fails(tmp_path: Path, fsynced: dict[str, bytes], message: str) -> None:
    files.write(tmp_path / "a", b"abc")
    assert files.compare_tree(tmp_path, {Path("a"): b"abc"}) == 3
    with pytest.raises(Failure, match=message):
        files.compare_tree(tmp_path, {Path(name): data for name, data in fsynced.items()})


CREATED = {"event": "created", "kind": "file", "path": "/site/a"}
ADDED = {"event": "version_added", "version_id": "1"}


@pytest.mark.parametrize(
    ("records", "message"),
    [
        ([CREATED], "lacks"),
        ([ADDED], "lacks"),
        ([CREATED, ADDED, ADDED], "surplus"),
        ([CREATED, ADDED, CREATED | {"event": "removed"}], "surplus"),
        ([CREATED, {"event": "gap"}, ADDED], "gap"),
    ],
)
def test_the_audit_has_each_known_event_once(records: list[dict[str, str]], message: str) -> None:
    expected = Counter([("created", "/site/a"), ("version_added", "1")])
    unknown = [CREATED | {"path": "/scratch/a"}, CREATED | {"kind": "dir"}, ADDED | {"version_id": "2"}]
    audit.compare([CREATED, ADDED, *unknown], expected)
    with pytest.raises(Failure, match=message):
        audit.compare(records, expected)
