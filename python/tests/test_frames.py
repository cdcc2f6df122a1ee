"""pandas and dask read and write pohmelfs:// paths."""

import io

import dask.dataframe as dd
import pandas as pd
import pyarrow.parquet
import pytest
from pandas.testing import assert_frame_equal
from test_files import command

FRAME = pd.DataFrame({"number": range(30_000), "town": ["Köln", "Томск", "a,b"] * 10_000})


@pytest.mark.parametrize("name", ["t.csv", "t.csv.gz", "t.csv.zip", "new/50% #1.csv"])
def test_pandas_reads_the_csv_that_it_wrote(fs, home, name):
    FRAME.to_csv(f"pohmelfs://{home}/{name}", index=False)
    assert fs.isfile(f"{home}/{name}")
    assert_frame_equal(pd.read_csv(f"pohmelfs://{fs.cluster}{home}/{name}"), FRAME)


def test_pandas_reads_the_parquet_that_it_wrote(fs, home):
    url = fs.unstrip_protocol(home)
    FRAME.to_parquet(f"{url}/t.parquet")
    assert_frame_equal(pd.read_parquet(f"{url}/t.parquet"), FRAME)
    FRAME.to_parquet(f"{url}/parts", partition_cols=["town"])
    assert len(pd.read_parquet(f"{url}/parts", filters=[("town", "=", "Köln")])) == 10_000


@pytest.mark.parametrize("scheduler", ["threads", "processes"])
def test_dask_reads_parts_of_several_files(fs, home, scheduler, monkeypatch):
    dd.from_pandas(FRAME, npartitions=3).to_csv(f"pohmelfs://{home}/*.csv", index=False)
    frame = dd.read_csv(f"pohmelfs://{home}/*.csv", blocksize=50_000)
    assert frame.npartitions > 3
    monkeypatch.delenv("POHMELFS_CLUSTER")
    assert frame.number.sum().compute(scheduler=scheduler, num_workers=2) == FRAME.number.sum()


def test_dask_replaces_a_data_set(home):
    url = f"pohmelfs://{home}/set"
    for count in (30_000, 100):
        dd.from_pandas(FRAME[:count], npartitions=3).to_parquet(url, overwrite=True)
        assert list(dd.read_parquet(url).number.compute()) == list(range(count))


def test_a_symlinked_partition_is_read_but_not_removed(fs, home: str) -> None:
    FRAME.to_parquet(f"pohmelfs://{home}/set", partition_cols=["town"])
    partition = fs.ls(f"{home}/set", detail=False)[0]
    fs.mv(partition, f"{home}/archive")
    command("ln", "-s", "../archive", partition)
    command("ln", "-s", "../set", f"{home}/archive/loop")
    assert len(pd.read_parquet(f"pohmelfs://{home}/set")) == len(FRAME)
    assert len(fs.glob(f"{home}/set/*/*.parquet")) == 3
    fs.rm(f"{home}/set/**/*.parquet")
    fs.rm(f"{home}/set", recursive=True)
    assert len(fs.glob(f"{home}/archive/*.parquet")) == 1


def test_no_open_file_looks_like_a_local_one(fs, home: str) -> None:
    path = f"{home}/t.parquet"
    for mode in ["xb", "rb", "r+b", "ab", "w", "wb"]:
        with fs.open(path, mode) as file:
            assert file.name == fs.unstrip_protocol(path)
            # pandas before 3.1 writes to the name of such a file.
            assert not isinstance(file, io.BufferedWriter)
            if mode == "wb":
                FRAME.to_parquet(file)
    assert pyarrow.parquet.read_table(f"fsspec+pohmelfs://{path}").num_rows == len(FRAME)
