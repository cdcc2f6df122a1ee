"""The judges notice losses and growth, and accept what a sound cluster does."""

from collections.abc import Callable
from pathlib import Path

import pytest

from pykit.waiting import Failure

from . import image, soak, sqlite


def test_a_lost_transaction_is_noticed(tmp_path: Path) -> None:
    load = sqlite.Sqlite("load", tmp_path, tmp_path, "delete")
    load.ledger.write_text("a\nb\nb\n")
    load.expect_stored(["a", "b", "b", "unacknowledged"])
    with pytest.raises(Failure):
        load.expect_stored(["a", "b", "unacknowledged"])


def test_an_image_may_be_one_write_ahead_but_not_behind() -> None:
    model = image.model_after(50)
    contents = b"".join(bytes([model.get(page, 0)]) * image.PAGE for page in range(image.PAGES))
    assert image.wrong_pages(contents, 49) == []
    assert image.wrong_pages(contents, 51) == list(image.planned(50)[0])


def judged(**courses: Callable[[int], float]) -> list[str]:
    level = dict.fromkeys(("commits_per_s", "database_mib", *soak.NOISE), 500.0)
    samples = [level | {name: course(minute) for name, course in courses.items()} for minute in range(30)]
    return [finding.split()[0] for finding in soak.findings(samples)]


def test_steady_growth_and_a_falling_rate_are_noticed() -> None:
    assert judged(dump_mib=lambda minute: minute) == ["dump_mib"]
    assert judged(commits_per_s=lambda minute: 500 - 10 * minute) == ["commits_per_s"]
    assert judged(commits_per_s=lambda _: 0) == ["commits_per_s"]


def test_a_sawtooth_and_growth_with_the_database_are_accepted() -> None:
    assert judged(blocks_mib=lambda minute: 500 * (minute % 10)) == []
    assert judged(blocks_mib=lambda minute: 300 * minute, database_mib=lambda minute: 100 * minute) == []
