"""The tests that fsspec offers to all its filesystems."""

import posixpath

import pytest
from fsspec.tests import abstract


class TestConventions(
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractPutTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
    abstract.AbstractFixtures,
):
    @pytest.fixture
    def fs(self, fs):
        return fs

    @pytest.fixture
    def fs_path(self, home):
        return home

    @pytest.fixture
    def fs_join(self):
        return posixpath.join
