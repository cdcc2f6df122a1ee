"""The runner must notice a wrong output, and overlook no block."""

import pytest

from .outputs import agrees
from .pages import rewritten, steps_of

PAGE = "1. Look.\n\n   ```console\n   admin# status \\\n     --all\n   {}\n   ```\n"


@pytest.mark.parametrize(
    ("shown", "printed", "is_same"),
    [
        ("cluster 48149c5383  leader meta-1  term 2", "cluster 2906aa84f3  leader meta-3  term 14", True),
        ("taken 2027-01-02 19:59:26, 4.53 KiB", "taken 2028-11-12 01:00:00, 900 B", True),
        ("health ok  term 2", "health down  term 2", False),
        ("data-1  up  host1:7020", "data-1  up  host1:7021", False),
        ("3 copied, 0 failed", "3 copied, 1 failed", False),
        ("done", "done\nwarning", False),
    ],
)
def test_only_ids_times_and_counters_may_differ(shown: str, printed: str, is_same: bool) -> None:
    [step] = steps_of(PAGE.format(shown))
    assert agrees(step, printed.splitlines()) == is_same


def test_a_rewrite_changes_only_the_output() -> None:
    [step] = steps_of(PAGE.format("old"))
    assert rewritten(PAGE.format("old"), [(step, ["new"])]) == PAGE.format("new")


@pytest.mark.parametrize("page", ["```sh\nls\n```", "```\nls\n```", "```console\nls\n```", "<!-- untl x -->"])
def test_a_block_that_would_not_run_is_refused(page: str) -> None:
    with pytest.raises(ValueError, match="line"):
        steps_of(page)
