"""The tests use the installed package, and the cluster that scripts/suites/python starts."""

import uuid

import fsspec
import pytest


@pytest.fixture
def fs():
    return fsspec.filesystem("pohmelfs")


@pytest.fixture
def home(fs):
    """An empty directory of the cluster."""
    path = f"/test-{uuid.uuid4().hex}"
    fs.mkdir(path)
    yield path
    fs.rm(path, recursive=True)
